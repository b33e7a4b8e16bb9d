# Settings and metrics for Weights & Biases during the run: pip install '.[wandb]'
_target_: fedsim.runs.services.WeightsAndBiases
