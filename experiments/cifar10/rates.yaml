# The final runs of the study cifar10_tuned, with the best client learning rates in tuning.csv.
base: cifar10_tuned
title: LeNet on CIFAR-10 (JPEG copies)
settings: {data: image_folder, data.path: CIFAR-10-images}
tuning: null
methods:
  FedAvg: {local.lr: 0.2}
  FedAU: {local.lr: 0.2}
  SCAFFOLD-M: {local.lr: 0.8}
  FedADMM: {local.lr: 0.1}
  DFedSAM-MGS: {local.lr: 0.2}
  AFA-CD: {local.lr: 0.1}
  FedCompass: {local.lr: 0.1}
