# Unknown participation: FedAU against the five baselines of its paper.
base: fedau
settings: {data: fashion_mnist, eval_seconds: 50}
budget: {time_limit: 5000}  # rounds of a second
seeds: [20, 21, 22, 23, 24]
tuning: {seeds: [100], by: late}  # accuracy depends much on which clients took part last
scenarios: null
methods:
  Average of participants: &high {grid: {local.lr: [0.05, 0.1, 0.2, 0.4, 0.8]}}
  Average of all: *high
  FedAU: &low {grid: {local.lr: [0.00625, 0.0125, 0.025, 0.05, 0.1]}}
  Known probabilities: *low
  MIFA: {grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
  FedVARP: *low
