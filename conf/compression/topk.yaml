# Top-k sparsification: sends the entries of each update with the largest magnitudes
_target_: fedsim.communication.compression.TopK
