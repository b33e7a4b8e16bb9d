# @package _global_
# A head on MiniLM learns the verdicts of film reviews, with a film as each client; needs the extra huggingface
defaults:
  - override /problem: classification
  - override /data: table
  - override /partition: natural
  - override /model: huggingface
  - override /compute: lognormal
  - override /network: lognormal

clients: 400
cohort: 10
rounds: 30
eval_every: 15
problem:
  validation: 0
data:
  path: runs/finetune/reviews  # see experiments/finetune/README.md
  text: text
  client: film
model:
  name: sentence-transformers/all-MiniLM-L6-v2
  train: head
local:
  steps: 1
  batch_size: 8
  lr: 0.1
