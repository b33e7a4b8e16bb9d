# @package _global_
# Robust aggregation when a fifth of the clients are Byzantine: a logistic model, 60 rounds
defaults:
  - override /problem: classification
  - override /data: embedded  # 6,000 + 1,000 images of Fashion-MNIST, included in fedsim
  - override /partition: dirichlet
  - override /model: logistic  # small, so that all runs take minutes
  - override /strategy: fedavg
  - override /attack: sign_flip

clients: 50
cohort: 15  # updates of a round or buffer; about three of them are Byzantine
rounds: 60
eval_every: 5
partition:
  alpha: 0.5  # honest clients differ, so that attackers can hide among them
  minimum: 10
local:
  lr: 0.03
  steps: 10
strategy:
  weighting: uniform  # attackers may claim to have many examples
attack:
  share: 0.2
