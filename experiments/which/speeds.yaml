# Unlike speeds: FedCompass and anarchic FL against FedAvg and FedBuff, for the same virtual time.
settings:
  data: fashion_mnist
  model.hidden: 32
  clients: 20  # the largest federation of FedCompass's paper
  cohort: 20  # all clients work all the time
  partition: appfl_class  # the class partition of FedCompass's code: three to five classes for each client
  compute: lognormal
  compute.mean: 0.1  # seconds per step
  compute.sigma: 0.5
  local.batch_size: 32
  strategy.weighting: uniform  # all methods minimise the same objective
  eval_seconds: 1
budget: {time_limit: 200}
seeds: [5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
tuning: {seeds: [100], by: mean}
target: 0.75
baseline: FedCompass
methods:
  FedAvg:
    strategy: fedavg
    local.steps: 50  # as many as FedCompass's longest task, as its paper compares
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}
  FedAvg, 10 steps:
    strategy: fedavg
    local.steps: 10  # as many as FedCompass's shortest task
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}
  FedBuff:
    strategy: fedbuff
    strategy.buffer_size: 5
    local.steps: 50
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.5, 1, 2]}
  FedCompass:
    strategy: fedcompass
    strategy.min_steps: 10  # a fifth of the most, as in the paper
    strategy.max_steps: 50
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}
  AFA-CD:
    strategy: afa_cd
    strategy.buffer_size: 5
    strategy.max_steps: 99  # each task draws its number of steps, 50 on average
    grid: {local.lr: [0.03, 0.1, 0.3], strategy.server_lr: [0.125, 0.25, 0.5, 1]}
  AFA-CS:
    strategy: afa_cs
    strategy.buffer_size: 5
    strategy.max_steps: 99
    grid: {local.lr: [0.03, 0.1, 0.3], strategy.server_lr: [0.125, 0.25, 0.5, 1]}
