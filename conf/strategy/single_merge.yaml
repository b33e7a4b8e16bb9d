# @package _global_
# Single global merging: peers gossip rarely, and average all models in the last round (Zhu et al. 2026, arXiv 2507.06542)
defaults:
  - /strategy/dfedavg@strategy
  - override /topology: pull
strategy:
  merge_from: ${rounds}  # first round that ends with the mean of all models
