# @package _global_
# Anarchic FL: another name for AFA-CD, with the same settings and defaults (Yang et al. 2022, arXiv 2108.09875)
defaults:
  - /strategy/afa_cd@strategy
strategy:
  server_lr: auto  # eta, the server learning rate; auto lowers it as more clients train at once
