# FedRolex: slower clients train submodels whose window of units advances in each round (Alam et al. 2022, arXiv 2212.01548)
_target_: fedsim.strategies.heterofl.FedRolex
