# Three architectures and non-IID data: FedDF and FedProto against simpler methods, on each client's own test examples.
settings:
  clients: 18
  cohort: 18
  partition.alpha: 0.3
  problem.server_examples: 0.1  # set aside for all methods, so that their clients have the same data
  problem.client_test: 0.2
  problem.client_validation: 0.1
  problem.validation: 0
  local.batch_size: 32
  network: none
  eval_every: 2
budget: {rounds: 40}  # of one epoch each
seeds: [0, 1, 2, 3, 4]
metric: personal_accuracy
tuning: {seeds: [100], by: late}
baseline: Training alone
methods:
  Training alone:
    strategy: local
    epochs: 40
    <<: &three
      model: architectures
      model.models: [lenet, {model: mlp, hidden: [200, 84]}, {model: mlp, hidden: 84}]  # all with 84 features
      grid: {local.lr: [0.025, 0.05, 0.1, 0.2, 0.4]}
  FedAvg within each architecture: {strategy: feddf, strategy.steps: 0, <<: *three}
  FedDF: {strategy: feddf, strategy.steps: 20, strategy.server_batch_size: 64, <<: *three}
  FedProto: {strategy: fedproto, <<: *three}
  HeteroFL:
    <<: &submodels {strategy: heterofl, model: lenet, strategy.rates: [1, 0.75, 0.5]}
    grid: {local.lr: [0.05, 0.1, 0.2, 0.4, 0.8]}
  HeteroFL, half the learning rate: {<<: *submodels, local.lr: 0.2}  # the tuned value diverges with some seeds
