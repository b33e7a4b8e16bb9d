# Does each site gain by joining? Ridge regression together, alone and pooled, with cross-validation.
# The number of sites and the metric are taken from the data.
settings:
  data: table
  data.client: file
  data.folds: 5
  data.fill: median
  data.scaling: features
  partition: natural
  model: logistic
  problem.validation: 0
  problem.client_validation: 0.15  # training alone must be tuned on the site's own rows
  local.batch_size: null  # with whole batches, small and large sites converge alike, and seeds matter little
  local.lr: 0.1  # less if the columns are so correlated that training would diverge
  eval_every: 10
  client_eval_every: 40
budget: {rounds: 40}
seeds: [0]
tuning: {metric: personal_val_loss}  # AUC is noisy on few rows, and undefined without both classes
figure: {x: [round]}
methods:
  Together: {strategy: fedavg, local.steps: 10, grid: {local.weight_decay: [0, 0.03, 0.3]}}
  Alone: {strategy: local, epochs: 40, local.steps: 10, grid: {local.weight_decay: [0, 0.03, 0.3]}}
  Pooled: {strategy: centralized, epochs: 40, local.steps: 10, grid: {local.weight_decay: [0, 0.03, 0.3]}}
