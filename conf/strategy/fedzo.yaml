# FedZO: FedAvg with gradients estimated by finite differences along random directions (Fang et al. 2022, arXiv 2201.09531)
_target_: fedsim.strategies.fzoos.FedZO
