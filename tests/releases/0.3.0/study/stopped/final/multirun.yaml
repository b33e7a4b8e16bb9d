hydra:
  run:
    dir: .
  sweep:
    dir: study/stopped/final
    subdir: ${hydra.job.num}
  launcher:
    _target_: hydra_plugins.fedsim.ProcessLauncher
    processes: 1
  sweeper:
    _target_: hydra_plugins.fedsim.GridSweeper
    params:
      strategy: ''
      local.lr: ''
      strategy.buffer_size: ''
  help:
    app_name: ${hydra.job.name}
    header: '${hydra.help.app_name} is powered by Hydra.

      '
    footer: 'Powered by Hydra (https://hydra.cc)

      Use --hydra-help to view Hydra specific help

      '
    template: '${hydra.help.header}

      == Configuration groups ==

      Compose your configuration from those groups (group=option)


      $APP_CONFIG_GROUPS


      == Config ==

      Override anything in the config (foo.bar=value)


      $CONFIG


      ${hydra.help.footer}

      '
  hydra_help:
    template: 'Hydra (${hydra.runtime.version})

      See https://hydra.cc for more info.


      == Flags ==

      $FLAGS_HELP


      == Configuration groups ==

      Compose your configuration from those groups (For example, append hydra/job_logging=disabled
      to command line)


      $HYDRA_CONFIG_GROUPS


      Use ''--cfg hydra'' to Show the Hydra config.

      '
    hydra_help: ???
  hydra_logging:
    version: 1
    root: null
    disable_existing_loggers: false
  job_logging:
    version: 1
    root: null
    disable_existing_loggers: false
  env: {}
  mode: MULTIRUN
  searchpath: []
  callbacks: {}
  output_subdir: null
  overrides:
    hydra:
    - hydra.mode=MULTIRUN
    - hydra.launcher.processes=1
    - hydra.sweep.dir="study/stopped/final"
    task: []
  job:
    name: fedsim
    chdir: false
    override_dirname: ''
    id: ???
    num: ???
    config_name: config
    env_set: {}
    env_copy: []
    config:
      override_dirname:
        kv_sep: '='
        item_sep: ','
        exclude_keys: []
  runtime:
    version: 1.3.8
    version_base: '1.3'
    cwd: .
    config_sources:
    - path: .
      schema: fedsim
      provider: fedsim
    - path: hydra.conf
      schema: pkg
      provider: hydra
    - path: fedsim.conf
      schema: pkg
      provider: main
    - path: ''
      schema: structured
      provider: schema
    output_dir: ???
    choices:
      experiment: null
      tracker: none
      checkpoint: periodic
      pool: inline
      privacy: none
      attack: none
      compression: none
      edges: default
      costs: none
      faults: none
      availability: always
      network: constant
      compute: lognormal
      strategy: fedavg
      topology: ring
      aggregator: mean
      server: plain
      selection: random
      round: default
      schedule: constant
      optimizer: sgd
      local: sgd
      model: mlp
      partition: dirichlet
      data: embedded
      problem: classification
      hydra/env: default
      hydra/callbacks: null
      hydra/job_logging: none
      hydra/hydra_logging: none
      hydra/hydra_help: default
      hydra/help: default
      hydra/sweeper: fedsim
      hydra/launcher: fedsim
      hydra/output: default
  verbose: false
seed: 0
clients: 100
cohort: 10
rounds: 100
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
out: null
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
  jitter: 0.0
  jitter_law: lognormal
  startup: 0.0
  server_update: 0.0
  server_step: 0.0
  mean: 0.1
  sigma: 1.0
  _target_: fedsim.devices.compute.LognormalCompute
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
