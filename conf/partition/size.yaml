# Quantity skew: each client gets a given number of random examples; other examples are not used
_target_: fedsim.data.partitions.Size
