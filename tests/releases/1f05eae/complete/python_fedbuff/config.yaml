seed: 0
clients: 4
cohort: 2
eval_every: 1
client_eval_every: 0
strategy:
  _target_: fedsim.strategies.fedbuff.FedBuff
  buffer_size: 2
  concurrency: null
  max_staleness: null
  server:
    _target_: fedsim.server.PlainStep
  server_lr: 1.0
  staleness_weight:
    _target_: fedsim.aggregate.StalenessWeight
    a: 0.5
    b: 4.0
    law: polynomial
  weighting: equal
problem:
  _target_: fedsim.problems.classification.Classification
  classes: 10
  client_test: 0.0
  client_validation: 0.0
  clients: 4
  compile: false
  data:
    _target_: fedsim.data.images.Digits
  draws: false
  layout:
    _target_: fedsim.vectors.Layout
    declared_bytes: null
    dtype:
      _target_: torch.dtype
    names:
    - 1.weight
    - 1.bias
    shapes:
    - - 10
      - 64
    - - 10
    size: 650
  model:
    _target_: fedsim.problems.models.Logistic
  partition:
    _target_: fedsim.data.partitions.by_label.Dirichlet
    alpha: 0.3
    minimum: 1
  precision: float32
  spread:
    _target_: fedsim.data.partitions.base.Divided
  validation: 0.2
compute:
  _target_: fedsim.system.compute.Exponential
  jitter: 0.0
  jitter_law: lognormal
  mean: 0.1
network:
  _target_: fedsim.system.network.NoNetwork
  latency: 0.0
availability:
  _target_: fedsim.system.availability.Always
faults:
  _target_: fedsim.system.faults.Faults
  detect: 0.0
  detect_ns: 0
  dropout: 0.0
  on_error: fail
  on_offline: null
  when: during
stop:
  _target_: fedsim.simulation.stop.Stop
  bytes: null
  rounds: 3
  target: null
  time_limit: null
  updates: null
local:
  train:
    _target_: fedsim.local.SAM
    batch_size: 10
    clip: null
    epochs: 1.0
    keep: true
    lr: 0.1
    lr_decay: 0.5
    momentum: 0.0
    prox: 0.0
    rho: 0.2
    sends: delta
    steps: 2
    weight_decay: 0.0
out: complete/python_fedbuff
