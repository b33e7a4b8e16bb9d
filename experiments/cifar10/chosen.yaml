settings:
  data: image_folder
  data.mean:
  - 0.491
  - 0.482
  - 0.447
  data.std:
  - 0.247
  - 0.243
  - 0.262
  data.augment:
  - crop
  - flip
  problem.validation: 0.1
  clients: 100
  partition: equal_dirichlet
  partition.alpha: 0.6
  partition.seed: 0
  model: lenet
  local.batch_size: 50
  local.lr: 0.1
  local.weight_decay: 0.001
  local.clip: 10
  local.steps: 50
  schedule: exponential
  schedule.factor: 0.998
  availability: bernoulli
  availability.slot: round
  availability.p: 0.1
  compute: constant
  network: none
  strategy.weighting: uniform
  eval_every: 3
  data.path: CIFAR-10-images
budget:
  rounds: 80
seeds:
- 0
- 1
- 2
baseline: FedAvg
figure:
  x:
  - round
methods:
  FedAvg:
    strategy: fedavg
    round.sampling: online
  FedAU:
    strategy: fedau
  SCAFFOLD-M:
    strategy: scaffold_m
    round.sampling: online
    strategy.beta: 0.1
  FedADMM:
    strategy: fedadmm
    round.sampling: online
  DFedSAM-MGS:
    strategy: dfedsam_mgs
    topology: full
    strategy.mix_online_only: true
    strategy.eval_peers: end
  AFA-CD:
    strategy: afa_cd
  FedCompass:
    strategy: fedcompass
    local.steps: null
    strategy.min_steps: 10
    strategy.max_steps: 50
scenarios:
  Same rounds: {}
chosen:
  Same rounds:
    FedAvg:
      local.lr: 0.2
    FedAU:
      local.lr: 0.2
    SCAFFOLD-M:
      local.lr: 0.2
    FedADMM:
      strategy.rho: 0.01
    DFedSAM-MGS:
      local.lr: 0.2
    AFA-CD:
      strategy.server_lr: 3
    FedCompass:
      strategy.server_lr: 10
title: LeNet on CIFAR-10 (JPEG copies)
limitations:
- text: The curves still rise after 80 rounds, so a longer run may change the ranking.
  when:
    rounds: 80
- text: If the images are JPEG copies, the accuracy may be lower than on the original
    files.
  when:
    data: image_folder
- text: DFedSAM-MGS trains only the drawn peers, by default a tenth. In its paper,
    all of them train.
  when:
    strategy: dfedsam_mgs
    availability: bernoulli
- text: All peers of DFedSAM-MGS train in every round, which is more work than in
    methods that draw clients.
  when:
    strategy: dfedsam_mgs
    availability: always
- text: All clients are equally fast, but FedCompass and AFA are made for stragglers.
  when:
    compute: constant
    network: none
- text: By default, all clients take part equally often, but FedAU is made for unequal
    participation.
  when:
    strategy: fedau
    availability: bernoulli
