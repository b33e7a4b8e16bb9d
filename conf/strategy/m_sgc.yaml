# M-SGC: gradient coding across several rounds, for stragglers that come in bursts (Krishnan et al. 2023)
_target_: fedsim.strategies.gradient_coding.MultiplexedCoding
