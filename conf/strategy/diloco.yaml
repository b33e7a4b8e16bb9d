# @package _global_
# DiLoCo: many local steps of AdamW, and Nesterov momentum on the server (Douillard et al. 2023, arXiv 2311.08105)
defaults:
  - /strategy/fedavg@strategy
  - override /server: nesterov
  - override /optimizer: adamw
  - override /schedule: cosine
strategy:
  weighting: uniform  # weights of updates
  server_lr: 0.7  # server learning rate on the mean update
local:
  lr: 0.0004  # learning rate for a large language model; small models need 0.001 to 0.01
  steps: 500  # H, local steps per round
  clip: 1.0  # largest norm of a gradient
  keep_optimizer: true  # clients keep the state of AdamW
optimizer:
  weight_decay: 0.1  # weight decay of AdamW
