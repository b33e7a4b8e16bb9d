seed: 0
clients: 6
cohort: 3
rounds: 4
time_limit: null
updates: null
bytes: null
target: null
eval_every: 1
client_eval_every: 0
out: stopped/all_clients
overwrite: false
problem:
  _target_: fedsim.problems.quadratic.Quadratic
  dimension: 3
  low: 0.2
  high: 2.0
  spread: 3.0
  noise: 0.0
data:
  _target_: fedsim.data.sources.Embedded
partition:
  _target_: fedsim.data.partitions.by_label.Dirichlet
  alpha: 0.3
  minimum: 1
model:
  _target_: fedsim.problems.models.Mlp
  hidden: 200
local:
  _target_: fedsim.local.LocalSGD
  lr: 0.1
  batch_size: 10
  epochs: 1.0
  steps: 3
  momentum: 0.0
  weight_decay: 0.0
  clip: null
  prox: 0.0
  lr_decay: 1.0
  keep: false
strategy:
  _target_: fedsim.strategies.average_all.AverageAll
  server_lr: 1.0
  deadline: null
  selection: online
  stragglers: cancel
server:
  _target_: fedsim.server.PlainStep
topology:
  _target_: fedsim.topology.Ring
compute:
  _target_: fedsim.system.compute.Lognormal
  mean: 0.1
  sigma: 1.0
  jitter: 0.0
  jitter_law: lognormal
network:
  _target_: fedsim.system.network.Constant
  down: 20.0
  up: 5.0
  latency: 0.05
availability:
  _target_: fedsim.system.availability.Always
faults:
  _target_: fedsim.system.faults.Faults
  dropout: 0.0
  when: before
  on_offline: null
  detect: 0.0
  on_error: fail
pool:
  _target_: fedsim.pool.inline.InlinePool
  group: auto
  device: cpu
  kernel: auto
checkpoint:
  _target_: fedsim.checkpoint.CheckpointSchedule
  seconds: 60.0
  events: null
tracker:
  _target_: fedsim.tracking.Tracker
