# FedVARP: stored updates of absent clients reduce the variance of client sampling (Jhunjhunwala et al. 2022, arXiv 2207.14130)
_target_: fedsim.strategies.mifa.FedVARP
