# Seconds per step are uniformly distributed over clients, between two bounds.
_target_: fedsim.devices.compute.UniformCompute
