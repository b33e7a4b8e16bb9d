# AdaBelief (Zhuang et al. 2020): Adam with the gradients' variance in place of their squares
_target_: fedsim.optimizers.AdaBelief
