# @package _global_
# HyperFL: clients share only a hypernetwork, which generates the first layer of their models (Guo et al. 2025, arXiv 2412.07187)
defaults:
  - /strategy/fedavg@strategy
  - override /model: hypernetwork
problem:
  private: own.*  # names of the parameters that stay with the clients
  client_test: 0.2  # share of its examples that each client holds out for test
local:
  lr: 0.02  # as in the authors' code; with 0.1, updates can overflow
