# @package _global_
# FedGAMMA: SCAFFOLD with sharpness-aware local steps (Dai et al. 2023, DOI 10.1109/TNNLS.2023.3304453)
defaults:
  - /strategy/scaffold@strategy
  - override /local: sam
local:
  rho: 0.01  # length of the ascent step, as in FL-Simulator; 0 is SCAFFOLD
