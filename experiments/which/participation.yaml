# Unknown participation: FedAU against the five baselines of its paper.
settings:
  data: fashion_mnist
  model.hidden: 32
  clients: 100  # the paper has 250
  partition.alpha: 0.1  # as in the paper, like the steps, the batches and the availability
  local.steps: 5
  local.batch_size: 16
  availability: label_correlated  # a client's classes decide how often it is online
  availability.pattern: bernoulli
  availability.mean: 0.1
  availability.p_min: 0.02
  availability.slot: 1
  compute: constant
  compute.mean: 0.2  # a task lasts exactly one slot, so all methods have the same clients in the same rounds
  network: none
  round.sampling: online
  strategy.weighting: uniform
  eval_seconds: 20
budget: {time_limit: 600}  # rounds of a second
seeds: [5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
tuning: {seeds: [100], by: late}  # accuracy depends much on which clients took part last
baseline: FedAU
methods:
  Average of participants: {strategy: average_participating, grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}}
  Average of all:
    strategy: average_all
    strategy.server_lr: 10  # as the authors' tuning chose: it makes up for the absent nine tenths
    grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}
  FedAU: {strategy: fedau, grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
  Known probabilities: {strategy: known_probability, grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
  MIFA: {strategy: mifa, grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
  FedVARP: {strategy: fedvarp, grid: {local.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}}
