# Non-IID data: SCAFFOLD-M against FedAvg, SCAFFOLD and FedADMM, on clients that have few classes each.
base: scaffold_m
settings: {data: fashion_mnist, eval_every: 5}
budget: {rounds: 200}
seeds: [5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
tuning: {seeds: [100], by: late}
target: 0.8
methods:
  FedAvg: {grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
  SCAFFOLD: {grid: {local.lr: [0.003, 0.006, 0.0125, 0.025, 0.05]}}
  SCAFFOLD-M: {grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
  FedADMM: {grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
