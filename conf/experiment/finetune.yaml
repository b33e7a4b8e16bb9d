# @package _global_
# MiniLM with LoRA learns the verdicts of film reviews, with a film as each client; needs the extra huggingface
defaults:
  - override /problem: classification
  - override /data: table
  - override /partition: natural
  - override /model: huggingface
  - override /optimizer: adamw
  - override /compute: lognormal
  - override /network: lognormal

clients: 400
cohort: 4
rounds: 36
eval_every: 12
problem:
  validation: 0
data:
  path: runs/finetune/reviews  # see experiments/finetune/README.md
  text: text
  client: film
model:
  name: sentence-transformers/all-MiniLM-L6-v2
  lora: 8
local:
  steps: 3
  batch_size: 8
  lr: 0.003
