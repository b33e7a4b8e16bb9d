# FedCompass against FedAvg, FedAsync and FedBuff; conf/experiment/compass.yaml has the clients and the model.
settings: {experiment: compass}
budget: {time_limit: 60}
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100], by: mean}
target: 0.65
methods:
  FedAvg:
    strategy: fedavg
    grid: {local.lr: [0.05, 0.15], strategy.server_lr: [0.5, 1, 2]}
  FedAsync:
    strategy: fedasync
    grid: {local.lr: [0.05, 0.15], strategy.alpha: [0.15, 0.3, 0.6]}
  FedBuff:
    strategy: fedbuff
    strategy.buffer_size: 5
    grid: {local.lr: [0.05, 0.15], strategy.server_lr: [0.5, 1, 2]}
  FedCompass:
    strategy: fedcompass
    local.steps: null
    strategy.min_steps: 6
    strategy.max_steps: 30
    grid: {local.lr: [0.05, 0.15], strategy.server_lr: [0.5, 1, 2]}
