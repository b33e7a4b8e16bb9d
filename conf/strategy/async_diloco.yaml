# @package _global_
# Asynchronous DiLoCo: DyLU with AdamW, and delayed Nesterov momentum on the server (Liu et al. 2024, arXiv 2401.09135)
defaults:
  - /strategy/dylu@strategy
  - override /server: nesterov
  - override /optimizer: adamw
  - override /schedule: cosine
strategy:
  server_lr: 0.7  # server learning rate on the mean of N updates
server:
  window: ${cohort}  # N, the number of concurrently training clients
local:
  lr: 0.0004  # learning rate for a large language model; small models need 0.001 to 0.01
  steps: 500  # H, local steps of the fastest client
  clip: 1.0  # largest norm of a gradient
  keep_optimizer: true  # clients keep the state of AdamW
optimizer:
  weight_decay: 0.1  # weight decay of AdamW
