# Adam with decoupled weight decay (Loshchilov, Hutter 2019)
_target_: fedsim.optimizers.AdamW
