# A federated run in virtual time. Every key can be set on the command line: `fedsim run rounds=50 strategy=fedbuff`.
defaults:
  - _self_
  - problem: classification
  - data: embedded
  - partition: dirichlet
  - model: mlp
  - local: sgd
  - optimizer: sgd
  - schedule: constant
  - round: default
  - selection: random
  - server: plain
  - aggregator: mean
  - topology: ring
  - strategy: fedavg  # after the groups whose choices presets such as fedadam override
  - compute: lognormal
  - network: constant
  - availability: always
  - faults: none
  - costs: none
  - edges: default
  - compression: none
  - attack: none
  - privacy: none
  - pool: inline
  - checkpoint: periodic
  - tracker: none
  - plugins
  - experiment: null
  - override hydra/hydra_logging: none
  - override hydra/job_logging: none

seed: 0  # random seed; runs are deterministic: the same configuration and seed give identical results
clients: 100  # number of clients
cohort: 10  # clients per round; in asynchronous methods, updates per round and the default concurrency
rounds: auto  # stop after this many rounds (an asynchronous round is `cohort` updates); 0 only evaluates; null: no limit; auto: 100 unless another budget is given
time_limit: null  # stop after this many virtual seconds
updates: null  # stop after this many updates received from clients
bytes: null  # stop after this many bytes sent, up and down together
joules: null  # stop when all clients together have used this energy; needs costs=energy
target: null  # stop when the validation metric reaches this value, such as an accuracy of 0.8
patience: null  # early stopping: stop after this many evaluations in a row without a better validation metric
eval_every: auto  # rounds between evaluations; 0 never evaluates; auto: each round, and new models as time grows by 5 %
eval_seconds: null  # virtual seconds between evaluations, in place of eval_every; not for centralized and local
client_eval_every: 0  # rounds between evaluations on each client's own test examples (problem.client_test); 0 never
initial: null  # file model.safetensors of another run to start from; null: a new model
group: null  # name of the run's group in reports and figures; null: runs with equal settings form a group
out: null  # run directory; null: runs/<date>_<time>
overwrite: false  # replace the run in `out`

hydra:
  output_subdir: null
  run:
    dir: .  # as `out`
  sweep:
    dir: .  # as `out`
  job:
    chdir: false
