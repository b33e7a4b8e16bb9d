# SCAFFOLD with the settings of 22.yaml, which gives their sources. The authors' code takes c_i from the change of the
# model. The default, the mean gradient of the steps, differs from that through the clipping and the weight decay.
settings:
  data: fashion_mnist
  problem.validation: 0
  model: mlp
  model.hidden: [200, 200]
  clients: 100
  cohort: 10
  partition: equal_dirichlet
  partition.alpha: 0.6
  local.epochs: 5
  local.batch_size: 50
  local.lr: 0.1
  local.weight_decay: 0.001
  local.clip: 10
  schedule: exponential
  schedule.factor: 0.998
  compute: constant
  network: none
budget: {rounds: 500}
seeds: [0, 1]
methods:
  SCAFFOLD: {strategy: scaffold, strategy.option: change}
  # Its stored results have torch's rounding; the C kernel gives other digits.
  SCAFFOLD-II: {strategy: scaffold, pool.kernel: torch}
