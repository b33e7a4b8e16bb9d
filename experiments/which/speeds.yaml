# Stragglers: FedCompass and anarchic FL against FedAvg and FedBuff, for the same virtual time.
base: fedcompass
settings: {data: fashion_mnist, eval_seconds: 1}
budget: {time_limit: 200}
seeds: [5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
tuning: {seeds: [100], by: mean}
target: 0.75
methods:
  FedAvg: {grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}}
  FedAvg, 10 steps: {grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}}
  FedBuff: {grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [0.5, 1, 2]}}
  FedCompass: {grid: {local.lr: [0.01, 0.03, 0.1, 0.3], strategy.server_lr: [1, 2, 4]}}
  AFA-CD: {grid: {local.lr: [0.03, 0.1, 0.3], strategy.server_lr: [0.125, 0.25, 0.5, 1]}}
  AFA-CS: {grid: {local.lr: [0.03, 0.1, 0.3], strategy.server_lr: [0.125, 0.25, 0.5, 1]}}
