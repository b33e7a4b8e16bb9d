# Counts the joules that clients use for training and for their radios. Needs watts, from the devices or train_watts.
_target_: fedsim.devices.costs.Energy
