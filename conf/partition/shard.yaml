# Non-IID: examples are sorted by label and cut into equal shards, a few for each client (McMahan et al. 2017)
_target_: fedsim.data.partitions.Shard
