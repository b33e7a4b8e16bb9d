seed: 0
clients: 6
cohort: 3
eval_every: 1
eval_seconds: null
client_eval_every: 0
strategy:
  _target_: fedsim.strategies.fedavg.FedAvg
  aggregator:
    _target_: fedsim.communication.privacy.PrivateMean
    balance_noise: 1.0
    calls: 0
    clip: 1.0
    noise_multiplier: 1.0
    planned_updates: 3
    privacy:
      _target_: fedsim.communication.privacy.GaussianNoise
      budget: null
      clip: 1.0
      correlation: 0.0
      delta: 1.0e-05
      epsilon: null
      neighbours: add_remove
      noise_by: server
      noise_multiplier: 1.0
      quantile: null
    randomness:
      _target_: fedsim.core.randomness.Randomness
      seed: 0
  draws: 0
  job: train
  round:
    _target_: fedsim.strategy.Round
    deadline: null
    over_selection: 1.0
    partial_work: 0.0
    sampling: binomial
    stragglers: cancel
  sampling: binomial
  selection_probability: 1.0
  server:
    _target_: fedsim.aggregation.PlainStep
  server_lr: 1.0
  weighting: uniform
selection:
  _target_: fedsim.simulation.selection.Selection
problem:
  _target_: fedsim.problems.convex.Quadratic
  dimension: 4
  high: 2.0
  low: 0.2
  noise: 0.0
  spread: 3.0
compute:
  _target_: fedsim.devices.compute.LognormalCompute
  jitter: 0.0
  jitter_law: lognormal
  mean: 0.1
  server_step: 0.0
  server_update: 0.0
  sigma: 1.0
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
  _target_: fedsim.communication.privacy.GaussianNoise
  budget: null
  clip: 1.0
  correlation: 0.0
  delta: 1.0e-05
  epsilon: null
  neighbours: add_remove
  noise_by: server
  noise_multiplier: 1.0
  quantile: null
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
initial: null
out: stopped/python_private
