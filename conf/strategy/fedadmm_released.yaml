# @package _global_
# FedADMM as in its authors' code, which is biased if clients are sampled (Gong et al. 2022, arXiv 2204.03529)
defaults:
  - /strategy/fedadmm@strategy
strategy:
  released: true  # updates are relative to the global model, not to the client's last one
  server_lr: 1.0  # eta, the server learning rate up to switch_round
  later_server_lr: 0.5  # eta in later rounds
