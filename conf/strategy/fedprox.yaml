# @package _global_
# FedProx: FedAvg with a proximal term that keeps clients near the global model (Li et al. 2020, arXiv 1812.06127)
defaults:
  - /strategy/fedavg@strategy
local:
  prox: 0.01  # mu, penalty mu/2 ||x - start||^2; the paper tunes it in 0.001 to 1 per data set
