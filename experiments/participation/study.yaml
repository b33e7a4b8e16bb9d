# FedAU against its baselines; conf/experiment/participation.yaml has the clients and the model.
settings: {experiment: participation}
budget: {time_limit: 500}
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100], by: late}
methods:
  FedAU:
    strategy: fedau
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1, 0.3, 1], strategy.server_lr: [1, 10]}
  Average-participating:
    strategy: average_participating
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1, 0.3, 1], strategy.server_lr: [1, 10]}
  Average-all:
    strategy: average_all
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1, 0.3, 1], strategy.server_lr: [1, 10]}
  Average-all, other rates: {strategy: average_all, local.lr: 0.3, strategy.server_lr: 10}
  Known probability:
    strategy: known_probability
    grid: {local.lr: [0.003, 0.01, 0.03, 0.1, 0.3, 1], strategy.server_lr: [1, 10]}
