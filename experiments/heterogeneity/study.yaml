# Corrections of client drift against FedAvg; conf/experiment/heterogeneity.yaml has the clients and the model.
settings: {experiment: heterogeneity}
budget: {rounds: 100}
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100, 101], by: late}
methods:
  FedAvg: {strategy: fedavg, grid: {local.lr: [0.01, 0.03, 0.1, 0.3]}}
  FedAvg-M: {strategy: fedavg_m, grid: {local.lr: [0.01, 0.03, 0.1, 0.3, 1]}}
  SCAFFOLD: {strategy: scaffold, grid: {local.lr: [0.003, 0.01, 0.03, 0.1, 0.3]}}
  SCAFFOLD-M: {strategy: scaffold_m, grid: {local.lr: [0.01, 0.03, 0.1, 0.3]}}
  FedDyn: {strategy: feddyn, grid: {local.lr: [0.01, 0.03, 0.1, 0.3]}}
  FedSpeed: {strategy: fedspeed, grid: {local.lr: [0.01, 0.03, 0.1, 0.3]}}
