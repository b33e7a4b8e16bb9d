# FedEx-LoRA: FedIT whose server adds the error of the averaged factors to the model (Singhal et al. 2024, arXiv 2410.09432)
_target_: fedsim.strategies.lora.LoRA
merge: exact
