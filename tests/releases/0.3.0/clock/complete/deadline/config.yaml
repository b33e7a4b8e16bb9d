seed: 0
clients: 6
cohort: 3
rounds: 6
time_limit: null
updates: null
bytes: null
joules: null
target: null
patience: null
eval_every: 1
eval_seconds: null
client_eval_every: 0
initial: null
out: clock/complete/deadline
overwrite: false
problem:
  dimension: 4
  low: 0.2
  high: 2.0
  spread: 3.0
  noise: 0.0
  _target_: fedsim.problems.convex.Quadratic
data:
  augment: null
  mean: null
  std: null
  _target_: fedsim.data.images.Embedded
partition:
  alpha: 0.3
  minimum: 1
  _target_: fedsim.data.partitions.Dirichlet
model:
  hidden: 200
  batch_norm: false
  dropout: 0.0
  _target_: fedsim.problems.models.Mlp
local:
  lr: 0.1
  batch_size: 10
  epochs: 1.0
  steps: null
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
  deadline: 2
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
  jitter: 0.0
  jitter_law: lognormal
  startup: 0.0
  server_update: 0.0
  server_step: 1.5
  mean: 0.1
  _target_: fedsim.devices.compute.ConstantCompute
network:
  down: 20.0
  up: 5.0
  latency: 0.05
  server_in: null
  server_out: null
  _target_: fedsim.devices.network.ConstantNetwork
availability:
  online_time: 2
  offline_time: 1
  slot: null
  _target_: fedsim.devices.availability.Markov
faults:
  dropout: 0.0
  when: during
  on_offline: pause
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
