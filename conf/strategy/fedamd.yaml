# FedAMD: some clients of a round compute full gradients, which guide the others (Wu et al. 2023)
_target_: fedsim.strategies.fedamd.FedAMD
