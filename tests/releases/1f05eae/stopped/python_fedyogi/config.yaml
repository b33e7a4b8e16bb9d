seed: 0
clients: 6
cohort: 3
eval_every: 1
client_eval_every: 0
strategy:
  _target_: fedsim.strategies.fedyogi.FedYogi
  beta1: 0.9
  beta2: 0.99
  first: 0.0
  round:
    _target_: fedsim.strategy.Round
    chance: 1.0
    deadline: 90.0
    number: 0
    over_selection: 1.0
    selection: fixed
    stragglers: cancel
  second: null
  server:
    _target_: fedsim.server.PlainStep
  server_lr: 0.1
  tau: 0.001
  weighting: samples
problem:
  _target_: fedsim.problems.quadratic.Quadratic
  clients: 6
  dimension: 3
  high: 2.0
  layout:
    _target_: fedsim.vectors.Layout
    declared_bytes: null
    dtype:
      _target_: torch.dtype
    names:
    - x
    shapes:
    - - 3
    size: 3
  low: 0.2
  noise: 0.0
  spread: 3.0
compute:
  _target_: fedsim.system.compute.Lognormal
  jitter: 0.0
  jitter_law: lognormal
  mean: 0.1
  sigma: 1.0
network:
  _target_: fedsim.system.network.Constant
  down_mbps: 20.0
  latency: 0.05
  up_mbps: 5.0
availability:
  _target_: fedsim.system.availability.Cyclic
  down: 1.0
  up: 10000.0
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
  rounds: 4
  target: null
  time_limit: null
  updates: null
local:
  train:
    _target_: fedsim.local.LocalSGD
    batch_size: 10
    clip: null
    epochs: 1.0
    keep: false
    lr: 0.1
    lr_decay: 0.8
    momentum: 0.0
    prox: 0.0
    sends: delta
    steps: 3
    weight_decay: 0.0
out: stopped/python_fedyogi
