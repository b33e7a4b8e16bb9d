# FFA-LoRA: clients train only one of the two LoRA factors, so that averaging is exact (Sun et al. 2024, arXiv 2403.12313)
_target_: fedsim.strategies.lora.LoRA
merge: frozen_a
