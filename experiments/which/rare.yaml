# Stragglers that hold the rare classes. Needs --trust for slow_accuracy.py.
# Claim: FedBuff counts frequent clients more, so it is less accurate on the slow classes than its unbiased form, AFA-CS
# and FedCompass. FedAvg waits for the stragglers, so it is less accurate overall after the same time.
settings:
  data: fashion_mnist
  model.hidden: 32
  clients: 20
  cohort: 20
  partition: shard  # two shards each, so that about four clients have a class
  compute: trace
  compute.path: experiments/which/rare_devices.csv
  compute.slow_classes: [0, 1]
  availability: trace_bernoulli
  availability.path: experiments/which/rare_devices.csv
  availability.slot: 20
  local.batch_size: 32
  strategy.weighting: uniform
  problem.metrics: [accuracy, {_target_: experiments.which.slow_accuracy.slow_accuracy}]
  problem.evaluate_train: true
  eval_seconds: 90
budget: {time_limit: 900}
seeds: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
tuning: {seeds: [100], by: late}
baseline: FedBuff
methods:
  FedAvg:
    strategy: fedavg
    local.steps: 10
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.5, 1, 2, 4]}
  FedBuff:
    strategy: fedbuff
    strategy.buffer_size: 5
    local.steps: 10
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.25, 0.5, 1, 2]}
  FedBuff, unbiased:
    strategy: fedbuff
    strategy.unbiased: true
    strategy.staleness: constant
    strategy.buffer_size: 5
    local.steps: 10
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.06, 0.125, 0.25, 0.5]}
  AFA-CS:
    strategy: afa_cs
    strategy.buffer_size: 5
    local.steps: 10
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1], strategy.server_lr: [0.03, 0.1, 0.3, 1]}
  FedCompass:
    strategy: fedcompass
    strategy.min_steps: 2
    strategy.max_steps: 10
    grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.5, 1, 2, 4]}
