# @package _global_
# One merge at the end against gossip with the same traffic: 16 peers that rarely exchange models
defaults:
  - override /problem: classification  # a tenth of the training examples is for validation, to choose the learning rate
  - override /data: embedded  # 6,000 + 1,000 images of Fashion-MNIST, included in fedsim
  - override /partition: dirichlet
  - override /model: mlp
  - override /topology: pull
  - override /strategy: single_merge  # or dfedavg, which only gossips
  - override /compute: constant  # time does not matter here
  - override /network: none

clients: 16  # as in the paper
rounds: 100
eval_every: 100
partition:
  alpha: 0.1  # as in the paper: most peers have few classes
  minimum: 10
model:
  hidden: 32  # 25,450 parameters, so that all runs take minutes
local:
  steps: 20  # about one pass over a peer's images
  batch_size: 20
