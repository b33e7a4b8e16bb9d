# QSGD: stochastic quantization to a few bits per number
_target_: fedsim.communication.compression.QSGD
