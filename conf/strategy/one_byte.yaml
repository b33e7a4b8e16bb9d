# Just One Byte: peers send one byte per random direction (Zelikman et al. 2023, arXiv 2306.10015)
_target_: fedsim.strategies.one_byte.OneByte
