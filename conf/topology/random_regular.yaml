# A fixed random graph in which all peers have the same number of neighbours
_target_: fedsim.devices.generated_graphs.RandomRegular
