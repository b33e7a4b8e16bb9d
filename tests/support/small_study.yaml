# A study of a few short runs, which the workflow runs on other machines.
settings: {clients: 6, cohort: 3, model.hidden: 16}
budget: {rounds: 3}
seeds: [0, 1]
methods:
  FedAvg: {strategy: fedavg, grid: {local.lr: [0.03, 0.1]}}
  FedBuff: {strategy: fedbuff, strategy.buffer_size: 2}
