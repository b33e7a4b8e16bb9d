# The study cifar10 for a laptop: seven methods with LeNet for 80 rounds, each with one tuned hyperparameter. Needs the
# data (fedsim data cifar10 --download), and about five CPU hours.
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
methods:  # each grid includes the value of cifar10
  FedAvg: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  FedAU: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  SCAFFOLD-M: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  FedADMM: {grid: {strategy.rho: [0.01, 0.03, 0.1]}}
  DFedSAM-MGS: {grid: {local.lr: [0.05, 0.1, 0.2]}}
  AFA-CD: {grid: {strategy.server_lr: [1, 3, 5]}}
  FedCompass: {grid: {strategy.server_lr: [5, 10, 15]}}
