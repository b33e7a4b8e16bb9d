# Claim: on non-IID data with partial participation, momentum makes SCAFFOLD converge faster (Cheng et al. 2024); FedAvg
# and FedADMM run beside them. Takes about two CPU minutes. It is smaller than the study in the manual: embedded images,
# 4 seeds, 100 rounds, and no tuning.
settings:
  model.hidden: 32
  clients: 100
  cohort: 10
  partition.alpha: 0.1  # label skew: most clients have few classes
  local.steps: 20
  local.batch_size: 32
  compute: constant  # time does not matter here
  network: none
  strategy.weighting: uniform  # all methods minimise the same objective
  eval_every: 1
budget: {rounds: 100}
seeds: [0, 1, 2, 3]
target: 0.78
baseline: SCAFFOLD-M
figure: {band: stderr}
methods:
  FedAvg: {strategy: fedavg, local.lr: 0.1}
  SCAFFOLD: {strategy: scaffold, local.lr: 0.0125}
  SCAFFOLD-M: {strategy: scaffold_m, local.lr: 0.05}
  FedADMM: {strategy: fedadmm, local.lr: 0.1}
