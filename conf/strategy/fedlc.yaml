# FedLC: clients calibrate their logits by their numbers of examples in each class (Zhang et al. 2022)
_target_: fedsim.strategies.fedlc.FedLC
