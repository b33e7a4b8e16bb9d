# 1-bit Adam: after a warm-up only signs of the momentum are sent (Tang et al. 2021)
_target_: fedsim.strategies.onebit_adam.OneBitAdam
