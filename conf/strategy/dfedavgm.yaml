# @package _global_
# DFedAvgM: DFedAvg with momentum in the local steps (Sun et al. 2021, arXiv 2104.11375)
defaults:
  - /strategy/dfedavg@strategy
local:
  momentum: 0.9  # theta, the momentum of the local steps, in [0, 1)
