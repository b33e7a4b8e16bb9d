# Seconds per step are normally distributed over clients and over the tasks of each client, as in FedCompass.
_target_: fedsim.devices.compute.NormalCompute
