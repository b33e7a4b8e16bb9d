# DFedSAM-MGS against DFedAvgM and D-PSGD; conf/experiment/graphs.yaml has the peers and the model.
settings: {experiment: graphs}
budget: {time_limit: 60.15}  # 600 gradients of 0.1 s, and D-PSGD's last round
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100], by: final}
metric: nodes_accuracy
methods:
  DFedSAM-MGS:
    strategy: dfedsam_mgs
    local.steps: 10
    grid: {local.lr: [0.03, 0.1, 0.3]}
  DFedAvgM:
    strategy: dfedavgm
    local.steps: 20
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1]}
  DFedAvgM, 4 gossip steps:
    strategy: dfedavgm
    strategy.gossip: 4
    local.steps: 20
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1]}
  D-PSGD:
    strategy: dpsgd
    schedule: step  # round 601 only mixes
    schedule.every: 600
    schedule.factor: 1.0e-9
    grid: {local.lr: [0.03, 0.1, 0.3]}
