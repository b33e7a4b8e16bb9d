# Federated dropout: slower clients train submodels whose units are drawn at random in each round (Caldas et al. 2018, arXiv 1812.07210)
_target_: fedsim.strategies.heterofl.FederatedDropout
