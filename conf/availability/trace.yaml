# Each client is online at the times of one real device in a trace.
_target_: fedsim.devices.traces.TraceAvailability
