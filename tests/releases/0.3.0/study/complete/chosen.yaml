settings:
  clients: 6
  cohort: 3
  problem: quadratic
  problem.dimension: 4
budget:
  rounds: 6
seeds:
- 0
- 1
baseline: FedAvg
methods:
  FedAvg:
    strategy: fedavg
    local.lr: 0.1
  FedBuff:
    strategy: fedbuff
    strategy.buffer_size: 2
