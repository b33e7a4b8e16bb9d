seed: 0
clients: 4
cohort: 2
rounds: 4
time_limit: null
updates: null
bytes: null
target: null
patience: null
eval_every: 1
client_eval_every: 0
initial: null
out: complete/tags
overwrite: false
problem:
  targets: sequence
  loss: null
  metrics: null
  class_weights: null
  label_smoothing: 0.0
  validation: 0.1
  client_validation: 0.0
  client_test: 0.0
  private: none
  buffers: average
  precision: float32
  compile: false
  better: null
  _target_: fedsim.problems.classification.Classification
data:
  path: tags.npz
  scaling: images
  shape: null
  augment: null
  mean: null
  std: null
  _target_: fedsim.data.files.NpzFile
partition:
  minimum: 0
  _target_: fedsim.data.partitions.Iid
model:
  name: bert
  lora: null
  train: null
  layers: null
  alpha: null
  length: 256
  size: null
  revision: null
  trust_remote_code: false
  _target_: fedsim.problems.huggingface.HuggingFace
local:
  lr: 0.01
  batch_size: 10
  epochs: 1.0
  steps: 1
  momentum: 0.0
  weight_decay: 0.0
  clip: null
  prox: 0.0
  keep_optimizer: false
  keep_model: false
  _target_: fedsim.client.LocalSGD
optimizer:
  _target_: fedsim.optimizers.Optimizer
schedule:
  _target_: fedsim.optimizers.Schedule
round:
  over_selection: 1.0
  deadline: null
  sampling: null
  stragglers: cancel
  partial_work: 0.0
  _target_: fedsim.strategy.Round
selection:
  _target_: fedsim.simulation.selection.Selection
server:
  _target_: fedsim.aggregation.PlainStep
aggregator:
  _target_: fedsim.aggregation.Mean
topology:
  _target_: fedsim.topology.Ring
strategy:
  weighting: samples
  server_lr: 1.0
  _target_: fedsim.strategies.fedavg.FedAvg
compute:
  mean: 0.1
  sigma: 1.0
  jitter: 0.0
  jitter_law: lognormal
  _target_: fedsim.devices.compute.LognormalCompute
network:
  down: 20.0
  up: 5.0
  latency: 0.05
  _target_: fedsim.devices.network.ConstantNetwork
availability:
  _target_: fedsim.devices.availability.Always
faults:
  dropout: 0.0
  when: during
  on_offline: null
  detect: 0.0
  on_error: fail
  _target_: fedsim.devices.Faults
compression:
  direction: up
  per: model
  feedback: error
  consensus: 0.2
  _target_: fedsim.communication.compression.Compression
attack:
  share: 0.2
  clients: null
  _target_: fedsim.communication.attacks.Attack
privacy:
  _target_: fedsim.communication.privacy.Privacy
pool:
  group: auto
  device: cpu
  kernel: auto
  _target_: fedsim.pool.InlinePool
checkpoint:
  seconds: 60.0
  events: null
  own_models: false
  client_gigabytes: null
  keep_final: false
  _target_: fedsim.runs.checkpoint.CheckpointSchedule
tracker:
  _target_: fedsim.runs.tracking.Tracker
