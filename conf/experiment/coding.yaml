# @package _global_
# Gradient coding against stragglers: the virtual time of 60 exact gradients
defaults:
  - override /problem: none  # gradients are exact with every method, so only their time is of interest
  - override /strategy: gc
  - override /compute: bursty
  - override /network: constant

clients: 32  # the paper has 256
rounds: 60  # gradients
eval_every: 0
problem:
  parameters: 1000
  samples: 600  # per worker: 60 steps for its own examples
compute:  # as in the paper's functions in the cloud, where the start takes longer than the gradient
  startup: 1.0
  mean: 0.0012  # a step; 2.3 s for the gradient of all examples
  slow_share: 0.03  # about one worker in each round
  burst: 1.5
  factor: 5.0
network:
  down: 1.0  # Mbit/s; each vector takes 0.03 s, as 100,000 parameters with 100 Mbit/s
  up: 1.0
  latency: 0.01
