# Quantization to 8 bits per number
_target_: fedsim.communication.compression.Int8
