# A fixed random graph in which each pair of peers has an edge with probability p
_target_: fedsim.devices.generated_graphs.ErdosRenyi
