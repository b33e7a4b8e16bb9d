hydra:
  run:
    dir: .
  sweep:
    dir: sweep
    subdir: .
  launcher:
    _target_: hydra._internal.core_plugins.basic_launcher.BasicLauncher
  sweeper:
    _target_: hydra._internal.core_plugins.basic_sweeper.BasicSweeper
    max_batch_size: null
    params: null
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
    - hydra.sweep.dir='sweep'
    - hydra.sweep.subdir=.
    task:
    - problem=quadratic
    - problem.dimension=3
    - clients=6
    - rounds=4
    - cohort=3
    - local.steps=3
    - strategy=fedavgm
    - strategy.momentum=0.5
    - seed=0,1
  job:
    name: fedsim
    chdir: false
    override_dirname: clients=6,cohort=3,local.steps=3,problem.dimension=3,problem=quadratic,rounds=4,seed=0,1,strategy.momentum=0.5,strategy=fedavgm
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
      faults: none
      availability: always
      network: constant
      compute: lognormal
      topology: ring
      server: plain
      strategy: fedavgm
      local: sgd
      model: mlp
      partition: dirichlet
      data: embedded
      problem: quadratic
      hydra/env: default
      hydra/callbacks: null
      hydra/job_logging: none
      hydra/hydra_logging: none
      hydra/hydra_help: default
      hydra/help: default
      hydra/sweeper: basic
      hydra/launcher: basic
      hydra/output: default
  verbose: false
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
out: null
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
  _target_: fedsim.strategies.fedavgm.FedAvgM
  weighting: samples
  server_lr: 1.0
  momentum: 0.5
  over_selection: 1.0
  deadline: null
  selection: fixed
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
  when: during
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
