# Every client is a straggler from time to time, for several tasks in a row (Gilbert-Elliott model).
_target_: fedsim.devices.compute.BurstyCompute
