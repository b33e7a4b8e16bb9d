# Seconds per step are exponentially distributed over clients.
_target_: fedsim.devices.compute.ExponentialCompute
