seed: 0
clients: 6
cohort: 3
eval_every: 1
eval_seconds: null
client_eval_every: 0
strategy:
  _target_: fedsim.strategies.heterofl.HeteroFL
  aggregator:
    _target_: fedsim.aggregation.Mean
  assign: speed
  draws: 0
  job: train
  mask_classes: false
  rates:
  - 1.0
  - 0.5
  round:
    _target_: fedsim.strategy.Round
    deadline: null
    over_selection: 1.0
    partial_work: 0.0
    sampling: null
    stragglers: cancel
  sampling: fixed
  scaler: true
  scaler_clip: 1.0
  selection_probability: 1.0
  server:
    _target_: fedsim.aggregation.PlainStep
  server_lr: 1.0
  weighting: uniform
selection:
  _target_: fedsim.simulation.selection.Selection
problem:
  _target_: fedsim.problems.classification.Classification
  better: null
  buffers: average
  class_weights: null
  client_test: 0.0
  client_validation: 0.0
  compile: false
  data:
    _target_: fedsim.data.files.TableFile
    answer: null
    categories: null
    charset: null
    client: null
    columns: null
    day_first: null
    decimal: null
    exclude: null
    features: null
    fill: null
    group: null
    header: true
    hold_out: null
    label: label
    messages: null
    missing: null
    path: table.csv
    prompt: null
    scaling: none
    separator: null
    shape: null
    sheet: null
    skip_unlabelled: false
    tags: null
    text: null
    time: null
  draws_random_numbers: false
  label_smoothing: 0.0
  loss: cross_entropy
  metrics: accuracy
  micro_batch: null
  model:
    _target_: fedsim.problems.models.Mlp
    batch_norm: false
    dropout: 0.0
    hidden:
    - 4
  monitor: shared
  partition:
    _target_: fedsim.data.partitions.Iid
    minimum: 0
  positive: null
  precision: float32
  private: none
  scale_targets: false
  targets: classes
  validation: 0.1
compute:
  _target_: fedsim.devices.device_classes.DeviceCompute
  flops: null
  jitter: 0.0
  jitter_law: lognormal
  mix: phones
  overhead: 0.0
  server_step: 0.0
  server_update: 0.0
  startup: 0.0
network:
  _target_: fedsim.devices.network.ConstantNetwork
  down_mbps: 20.0
  latency: 0.05
  server_in: null
  server_out: null
  up_mbps: 5.0
availability:
  _target_: fedsim.devices.availability.Always
faults:
  _target_: fedsim.devices.Faults
  detect: 0.0
  detect_ns: 0
  dropout: 0.0
  on_error: fail
  on_offline: null
  when: during
costs:
  _target_: fedsim.devices.costs.Costs
edges:
  _target_: fedsim.devices.edge_servers.Edges
  bandwidth: 100.0
  by: random
  count: null
  latency: 0.05
compression:
  _target_: fedsim.communication.compression.Compression
  consensus: 0.2
  direction: up
  feedback: error
  per: model
attack:
  _target_: fedsim.communication.attacks.Attack
  clients: null
  share: 0.2
privacy:
  _target_: fedsim.communication.privacy.Privacy
stop:
  _target_: fedsim.simulation.Stop
  bytes: null
  joules: null
  patience: null
  rounds: 6
  target: null
  time_limit: null
  updates: null
local:
  train:
    _target_: fedsim.client.LocalSGD
    batch_size: 10
    clip: null
    epochs: 1.0
    keep_model: false
    keep_optimizer: false
    lr: 0.1
    momentum: 0.0
    optimizer:
      _target_: fedsim.optimizers.Optimizer
    prox: 0.0
    schedule:
      _target_: fedsim.optimizers.Schedule
    steps: null
    uploads: delta
    weight_decay: 0.0
  narrow_1:
    _target_: fedsim.client.LocalSGD
    batch_size: 10
    clip: 1.0
    epochs: 1.0
    keep_model: false
    keep_optimizer: false
    lr: 0.1
    momentum: 0.0
    optimizer:
      _target_: fedsim.optimizers.Optimizer
    prox: 0.0
    schedule:
      _target_: fedsim.optimizers.Schedule
    steps: null
    uploads: delta
    weight_decay: 0.0
initial: null
out: complete/python_narrow
