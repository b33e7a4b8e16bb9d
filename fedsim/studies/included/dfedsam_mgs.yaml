# Claim: without a server, sharpness-aware steps (SAM) and several gossip steps per round give the peers better models
# (Shi et al. 2023). Takes about one CPU minute. It is smaller than the study in the manual: embedded images, 4 seeds,
# 10 rounds, and no tuning.
settings:
  model.hidden: 32
  clients: 16
  topology: ring  # the sparsest graph of the paper, on which several gossip steps should help most
  partition.alpha: 0.3  # as in the paper
  local.batch_size: 32
  compute: constant  # time does not matter here
  network: none
  eval_every: 2
scenarios:
  Same rounds: {budget: {rounds: 10}}  # as the paper compares
  Same traffic: {budget: {bytes: 130304000}}  # 10 rounds of DFedSAM-MGS, each with 4 x 32 models of 101,800 bytes
seeds: [0, 1, 2, 3]
metric: nodes_accuracy  # the mean over the peers' own models
figure: {x: [bytes], band: stderr}
methods:
  DFedSAM-MGS: {strategy: dfedsam_mgs, local.steps: 25, local.lr: 0.1}
  DFedAvg: {strategy: dfedavg, local.steps: 25, local.lr: 0.1}
  DFedAvg, 4 gossip steps: {strategy: dfedavg, strategy.gossip: 4, local.steps: 25, local.lr: 0.1}
