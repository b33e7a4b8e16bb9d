# Unlike data: SCAFFOLD-M against FedAvg and SCAFFOLD, on clients that have few classes each.
settings:
  data: fashion_mnist
  model.hidden: 32
  clients: 100
  cohort: 10
  partition.alpha: 0.1
  local.steps: 20  # about one pass over a client's images
  local.batch_size: 32
  compute: constant  # time does not matter here
  network: none
  strategy.weighting: uniform  # all methods minimise the same objective
  eval_every: 5
budget: {rounds: 200}
seeds: [5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
tuning: {seeds: [100], by: late}
target: 0.8
baseline: SCAFFOLD-M
methods:
  FedAvg: {strategy: fedavg, grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
  SCAFFOLD: {strategy: scaffold, grid: {local.lr: [0.003, 0.006, 0.0125, 0.025, 0.05]}}
  SCAFFOLD-M: {strategy: scaffold_m, grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
