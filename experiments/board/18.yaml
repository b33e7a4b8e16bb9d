# FedCompass (Li et al. 2024, arXiv 2309.14675), table 1: MNIST, class partition, 5 clients, normal speeds.
# What the paper leaves open was fixed before the first run:
# - A run's time is the arrival of the last update in the first evaluated model with 90 % on the held-out images.
# - A run that misses this counts with the whole budget, and the ratio is marked as a bound.
# - The ratio to FedCompass is the geometric mean over the seeds, paired, with the 95 % interval of the t-distribution.
# - The margins are those of rounds. "Direction only" needs an interval on the paper's side of 1.
settings:
  data: mnist
  data.mean: 0  # with std 1: pixels in 0 to 1, as in the authors' code
  data.std: 1
  problem.validation: 0.02  # ours: a run cannot stop on the test images, which the authors' code evaluates
  model: cnn
  model._target_: experiments.board.unpadded.UnpaddedCnn
  clients: 5
  cohort: 5
  partition: appfl_class
  optimizer: adam
  local.lr: 0.003
  local.batch_size: 64
  compute: normal
  compute.mean: 0.15
  network: none
  eval_seconds: 10  # ours
budget: {time_limit: 800}  # ours: the axis of the paper's figure 2b
target: 0.9
baseline: FedCompass
seeds: [0, 1, 2, 3, 4]
methods:
  # Weights by sample size, as the paper's text suggests.
  FedCompass: {strategy: fedcompass, strategy.min_steps: 40, strategy.max_steps: 200}
  FedAvg: {strategy: fedavg, local.steps: 200}
  # As in APPFL/FedCompass af96db2, both add each update times 0.9 / 5. Stale ones are discounted, as in the paper.
  FedBuff: {strategy: fedbuff, local.steps: 200, strategy.buffer_size: 3, strategy.server_lr: 0.54}
  FedAsync: {strategy: fedbuff, local.steps: 200, strategy.buffer_size: 1, strategy.server_lr: 0.18}
