# HLoRA: heterogeneous LoRA ranks, merged by a truncated SVD of the mean update (Liu et al. 2025, arXiv 2503.00813)
_target_: fedsim.strategies.lora.LoRA
merge: svd
ranks: [4, 8, 16]
alpha: 4.0  # adapters are scaled by alpha / r; B is orthonormal, so W changes with the learning rate lr (alpha / r)^2
