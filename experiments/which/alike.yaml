# Nearly IID data: SCAFFOLD-M against FedAvg and SCAFFOLD, on clients that all have all classes.
base: scaffold_m
settings: {data: fashion_mnist, partition.alpha: 10, eval_every: 5}
budget: {rounds: 200}
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100], by: late}
target: 0.85
methods:
  FedAvg: {grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
  SCAFFOLD: {grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
  SCAFFOLD-M: {grid: {local.lr: [0.05, 0.1, 0.2, 0.4, 0.8]}}
  FedADMM: null
