seed: 0
clients: 6
cohort: 2
rounds: 6
time_limit: null
updates: null
bytes: null
joules: null
target: null
patience: null
eval_every: 2
eval_seconds: null
client_eval_every: 0
initial: null
out: clock/stopped/ranks
overwrite: false
problem:
  targets: null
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
  monitor: shared
  positive: null
  scale_targets: false
  micro_batch: null
  _target_: fedsim.problems.classification.Classification
data:
  path: texts.jsonl
  label: null
  client: null
  features: null
  scaling: images
  shape: null
  text: null
  exclude: null
  categories: null
  fill: null
  missing: null
  skip_unlabelled: false
  day_first: null
  header: true
  columns: null
  separator: null
  decimal: null
  charset: null
  sheet: null
  group: null
  time: null
  hold_out: null
  prompt: null
  answer: null
  messages: messages
  tags: null
  _target_: fedsim.data.files.TableFile
partition:
  minimum: 0
  _target_: fedsim.data.partitions.Iid
model:
  name: llama
  lora: null
  train: layers
  layers: null
  alpha: null
  length: 256
  size: null
  revision: null
  trust_remote_code: false
  dtype: null
  _target_: fedsim.problems.huggingface.HuggingFace
local:
  lr: 0.1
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
  merge: svd
  rank: 8
  alpha: 4.0
  weighting: samples
  layers: null
  head: null
  ranks:
  - 1
  - 2
  _target_: fedsim.strategies.lora.LoRA
compute:
  jitter: 0.0
  jitter_law: lognormal
  startup: 0.0
  server_update: 0.0
  server_step: 0.0
  flops: null
  overhead: 0.0
  mix: phones
  _target_: fedsim.devices.device_classes.DeviceCompute
network:
  down: 20.0
  up: 5.0
  latency: 0.05
  server_in: null
  server_out: null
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
costs:
  _target_: fedsim.devices.costs.Costs
edges:
  count: null
  by: random
  bandwidth: 100.0
  latency: 0.05
  _target_: fedsim.devices.edge_servers.Edges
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
  threads: null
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
