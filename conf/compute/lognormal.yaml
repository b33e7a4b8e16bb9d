# Seconds per step are lognormally distributed over clients, so a few clients are stragglers.
_target_: fedsim.devices.compute.LognormalCompute
