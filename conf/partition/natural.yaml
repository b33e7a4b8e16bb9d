# Each client is a writer, site or user of the data; a random subset if there are more of them than clients
_target_: fedsim.data.partitions.Natural
