# The indices of each client from a file, as papers publish them: JSON, text or npz
_target_: fedsim.data.partitions.PartitionFile
