# The settings of the four tables. Each has a run for every method, learning rate and seed.
seeds: 40
shared: {rounds: null, strategy.weighting: uniform, local.steps: 10, local.batch_size: 20, model.hidden: 32}
methods:  # the first is the baseline
  FedAvg: {strategy: fedavg}
  SCAFFOLD: {strategy: scaffold}
  FedBuff: {strategy: fedbuff, strategy.buffer_size: 3}
  FedAsync: {strategy: fedasync}
scenarios:
  mild:
    metric: accuracy
    targets: [0.65, 0.7]
    rates: [0.0125, 0.025, 0.05, 0.1, 0.2]
    settings: {clients: 10, cohort: 5, compute.sigma: 0.3, time_limit: 30, eval_seconds: 0.5}
  stragglers:
    metric: accuracy
    targets: [0.75, 0.85]
    rates: [0.05, 0.1, 0.2, 0.4, 0.8]
    settings:
      data: digits
      clients: 12
      cohort: 6
      compute: exponential
      availability: markov
      availability.online_time: 20
      availability.offline_time: 5
      faults: dropout
      time_limit: 50
      eval_seconds: 0.5
  unstable:
    metric: accuracy
    targets: [0.7, 0.8]
    rates: [0.1, 0.2, 0.4, 0.6, 0.9]
    settings: {data: digits, clients: 10, cohort: 5, partition.alpha: 0.1, time_limit: 60, eval_seconds: 1}
  loss:
    metric: loss
    targets: [0.8, 0.5]
    rates: [0.05, 0.1, 0.2, 0.4, 0.8]
    settings: {data: digits, clients: 10, cohort: 5, time_limit: 50, eval_seconds: 0.5}
