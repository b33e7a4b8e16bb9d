# @package _global_
# FedHyper that also adapts the learning rate of each local step (Wang et al. 2024, arXiv 2310.03156)
defaults:
  - /strategy/fedhyper@strategy
strategy:
  step_bound: 10.0  # largest factor between the learning rate of a local step and local.lr
local:
  lr: 0.01  # learning rate of the first step; from 0.1, it soon grows to 1
