# Submodels for slower devices, against asynchronous methods and against the smallest model for all.
settings:
  data: fashion_mnist
  model.hidden: 64
  clients: 20
  cohort: 20  # all clients work all the time
  partition.alpha: 0.5
  compute: lognormal
  compute.mean: 0.1  # seconds per step of the whole model, so a task takes 2 s on average
  compute.sigma: 1
  local.batch_size: 32
  strategy.weighting: uniform  # all methods minimise the same objective
  costs: energy
  costs.train_watts: 5  # above idle; the radio is Wi-Fi
  eval_seconds: 1
budget: {time_limit: 20}
seeds: [11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22]
tuning: {seeds: [100], by: mean}
target: 0.78
baseline: HeteroFL
scenarios:
  Slow processors:  # the transfers of the whole model take 0.13 s
    network: constant
    network.down: 100
    network.up: 100
  Slow links:  # they take 20 s at the median bandwidths
    network: lognormal
    network.down: 0.4
    network.up: 0.1
    network.sigma: 1
    eval_seconds: 10
    budget: {time_limit: 200}
methods:
  HeteroFL:
    strategy: heterofl
    strategy.rates: [1, 0.5, 0.25, 0.125]
    local.steps: 20
    grid: {local.lr: [0.03, 0.1, 0.3, 1]}
  FedRolex:
    strategy: fedrolex
    strategy.rates: [1, 0.5, 0.25, 0.125]
    local.steps: 20
    grid: {local.lr: [0.03, 0.1, 0.3, 1]}
  FedAvg, 8 units:
    strategy: fedavg
    model.hidden: 8
    compute.mean: 0.0125  # an eighth of the FLOPs, as for the rate 0.125
    local.steps: 20
    grid: {local.lr: [0.03, 0.1, 0.3, 1]}
  FedBuff:
    strategy: fedbuff
    strategy.buffer_size: 5
    local.steps: 20
    grid: {local.lr: [0.03, 0.1, 0.3, 1]}
  FedCompass:
    strategy: fedcompass
    strategy.min_steps: 4  # a fifth of the most, as in the paper
    strategy.max_steps: 20
    grid: {local.lr: [0.03, 0.1, 0.3, 1]}
