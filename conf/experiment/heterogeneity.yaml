# @package _global_
# Drift corrections against FedAvg on increasingly non-IID data; 100 rounds of an MLP
defaults:
  - override /problem: classification  # a tenth of the training examples is for validation, to choose learning rates
  - override /data: embedded  # 6,000 + 1,000 images of Fashion-MNIST, included in fedsim
  - override /partition: dirichlet
  - override /model: mlp
  - override /strategy: fedavg  # or scaffold, scaffold_m, fedavg_m, feddyn, fedspeed
  - override /compute: constant  # time does not matter here
  - override /network: none

clients: 50  # 108 images each on average
cohort: 10  # a fifth of the clients, as in SCAFFOLD's experiments
rounds: 100
eval_every: 2  # accuracy varies from round to round, so the mean over the last 20 rounds is compared
strategy:
  weighting: uniform  # all methods minimise the plain mean of the clients' losses
partition:
  alpha: 0.1  # small values give most clients few classes
  minimum: 10  # half a mini-batch for every client
model:
  hidden: 32  # 25,450 parameters, so that all runs take minutes
local:
  steps: 20  # about four passes over a client's images, so that clients drift
  batch_size: 20
