# IID: examples are distributed at random, equally many to every client
_target_: fedsim.data.partitions.Iid
