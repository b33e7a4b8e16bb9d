# Seven methods in the usual setting of their field: ResNet-18 on CIFAR-10, 100 clients, a tenth in each of
# 1,000 rounds. Needs the data (fedsim data cifar10 --download), and weeks on a few CPU cores. We have only run
# 15 rounds of its FedAvg, and its rates are not tuned. The study cifar10_tuned is its tuned form for a laptop.
title: ResNet-18 on CIFAR-10
# A file name beside a value is its source in github.com/woodenchild95/FL-Simulator at 502bec6, the code of FedSpeed
# (arXiv 2302.10429). "Ours" marks our own choices. All other values are fedsim's defaults.
settings:
  data: cifar10
  data.mean: [0.491, 0.482, 0.447]  # dataset.py
  data.std: [0.247, 0.243, 0.262]  # dataset.py
  data.augment: [crop, flip]  # dataset.py, which crops only half of the images
  problem.validation: 0  # dataset.py: clients get all 50,000 images. To tune, set 0.1
  clients: 100  # README.md
  partition: equal_dirichlet  # dataset.py, which repeats images when a class runs out
  partition.alpha: 0.6  # README.md
  partition.seed: 0  # ours: one partition for all seeds
  model: resnet18_gn  # models.py
  model.groups: 2  # models.py
  model.stem: torchvision  # models.py
  local.batch_size: 50  # train.py
  local.lr: 0.1  # train.py
  local.weight_decay: 0.001  # train.py
  local.clip: 10  # client/client.py
  local.steps: 50  # train.py: five epochs of 500 images
  schedule: exponential  # train.py
  schedule.factor: 0.998  # train.py
  availability: bernoulli  # server/server.py: each client is drawn independently
  availability.slot: round  # server/server.py
  availability.p: 0.1  # README.md
  compute: constant  # ours: with stragglers, asynchronous methods would keep more clients at work than the others
  network: none  # ours: the source has no clock
  strategy.weighting: uniform  # ours: all methods minimise the same objective
  eval_every: 10  # ours
budget: {rounds: 1000}  # train.py
seeds: [0, 1, 2]  # ours
scenarios: {Same rounds: {}}  # in a scenario without a target, the accuracy at the end decides
figure: {x: [round]}
limitations:
  - text: No method is tuned, so other hyperparameters may change the ranking.
    when: {problem.validation: 0}
  - text: AFA-CD has a server learning rate of 1. In 80 rounds with LeNet, 3 was about seven points better.
    when: {strategy: afa_cd, strategy.server_lr: 1}
  - text: FedADMM has rho = 0.1. In 80 rounds with LeNet, 0.01 was about four points better.
    when: {strategy: fedadmm, strategy.rho: 0.1}
  - text: DFedSAM-MGS trains only the drawn peers, by default a tenth. In its paper, all of them train.
    when: {strategy: dfedsam_mgs, availability: bernoulli}
  - text: All peers of DFedSAM-MGS train in every round, which is more work than in methods that draw clients.
    when: {strategy: dfedsam_mgs, availability: always}
  - text: All clients are equally fast, but FedCompass and AFA are made for stragglers.
    when: {compute: constant, network: none}
  - text: By default, all clients take part equally often, but FedAU is made for unequal participation.
    when: {strategy: fedau, availability: bernoulli}
# In all methods, every client that is drawn may work. Ten updates are a round of AFA-CD and FedCompass.
methods:
  FedAvg: {strategy: fedavg, round.sampling: online}
  FedAU: {strategy: fedau}
  SCAFFOLD-M:
    strategy: scaffold_m
    round.sampling: online
    strategy.beta: 0.1  # train.py has it for FedCM, whose momentum is the same
  FedADMM:
    strategy: fedadmm
    round.sampling: online
    strategy.rho: 0.1  # ours: the coefficient that train.py has for proximal terms
  DFedSAM-MGS:
    strategy: dfedsam_mgs
    topology: full  # ours: in a sparse graph, few of the drawn peers would be neighbours
    strategy.mix_online_only: true  # ours: faster, and only the rounding differs
    strategy.eval_peers: end  # ours: the curve is that of the mean model
  AFA-CD:
    strategy: afa_cd
    strategy.server_lr: 1  # ours: it does not decay; FedAvg's step corresponds to 5 at first, and to 0.7 at the end
    strategy.schedule_server_lr: false
  FedCompass:
    strategy: fedcompass
    local.steps: null  # it chooses its steps itself
    strategy.min_steps: 10  # ours
    strategy.max_steps: 50  # ours: the steps of the other methods
    strategy.server_lr: 10  # ours: an update has the weight 1 / 100, and a round has ten
