# owkin/FLamby edacf54: flamby/config_tcga_brca.json and flamby/datasets/fed_tcga_brca. tcga.py writes the tables.
settings:
  data: table
  data.path: runs/tcga_brca
  data.duration: T
  data.event: E
  data.client: region
  data.scaling: none
  partition: natural
  problem.validation: 0
  model: logistic
  clients: 6
  cohort: 6
  strategy: fedadam
  local.steps: 100
  local.batch_size: 8
  local.lr: 0.01
  server.lr: 0.1
  server.beta2: 0.999
  server.tau: 1.0e-8
budget: {rounds: 5}
seeds: [0, 1, 2, 3, 4]
metric: c_index
methods:
  FedAdam: {problem.loss: {_target_: experiments.board.tcga.cox_by_patients}}
