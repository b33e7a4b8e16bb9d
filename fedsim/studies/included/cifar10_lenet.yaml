# The study cifar10 for a laptop: seven methods with LeNet for 80 rounds, each with one tuned hyperparameter. Needs the
# data (fedsim data cifar10 --download), and about six CPU hours.
base: cifar10
title: LeNet on CIFAR-10
settings:
  model: lenet
  ~model.groups: null
  ~model.stem: null
  problem.validation: 0.1
  eval_every: 3  # the curves still rise, so the last fifth must cover nearly the same rounds for all methods
budget: {rounds: 80}
tuning: {seeds: [100], by: late}
limitations:
  - text: The curves still rise after 80 rounds, so a longer run may change the ranking.
    when: {rounds: 80}
  - text: If the images are JPEG copies, the accuracy may be lower than on the original files.
    when: {data: image_folder}
  - text: DFedSAM-MGS trains only the drawn peers, by default a tenth. In its paper, all of them train.
    when: {strategy: dfedsam_mgs, availability: bernoulli}
  - text: All peers of DFedSAM-MGS train in every round, which is more work than in methods that draw clients.
    when: {strategy: dfedsam_mgs, availability: always}
  - text: All clients are equally fast, but FedCompass and AFA are made for stragglers.
    when: {compute: constant, network: none}
  - text: By default, all clients take part equally often, but FedAU is made for unequal participation.
    when: {strategy: fedau, availability: bernoulli}
methods:  # each grid includes the value of cifar10
  FedAvg: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  FedAU: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  SCAFFOLD-M: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  FedADMM: {grid: {strategy.rho: [0.01, 0.03, 0.1]}}
  DFedSAM-MGS: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  AFA-CD: {grid: {strategy.server_lr: [1, 3, 5]}}
  FedCompass: {grid: {strategy.server_lr: [5, 10, 15]}}
