# Adam (Kingma, Ba 2015)
_target_: fedsim.optimizers.AdamW
weight_decay: 0.0
