defaults:
  - _self_
  - override hydra/hydra_logging: none
  - override hydra/job_logging: none

strength: 1.0
seed: 0
out: ???
resume: false
hidden: [4, 3]
client:
  _target_: fedsim.LocalSGD
  weight_decay: 0.001
server:
  step: ${strength}
