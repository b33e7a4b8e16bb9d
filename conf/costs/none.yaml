# Energy is not counted.
_target_: fedsim.devices.costs.Costs
