# The study behind the manual's pictures. Its rates are not tuned, so it shows figures and decides nothing.
settings: {clients: 20, cohort: 10, local.steps: 10, strategy.weighting: uniform, eval_seconds: 2}
budget: {time_limit: 60}
target: 0.7
baseline: FedAvg
seeds: [0, 1, 2, 3, 4]
scenarios:
  IID: {partition: iid}
  Skewed: {partition.alpha: 0.3, target: 0.65}
vary: {compute.sigma: [0.25, 0.5, 1.0]}
figure: {labels: {compute.sigma: spread of speeds}}
methods:
  FedAvg: {strategy: fedavg}
  FedBuff: {strategy: fedbuff}
  SCAFFOLD: {strategy: scaffold}
