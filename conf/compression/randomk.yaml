# Random-k sparsification: sends randomly chosen entries of each update
_target_: fedsim.communication.compression.RandomK
