# DyLU: asynchronous training in which faster clients make more local steps (Liu et al. 2024)
_target_: fedsim.strategies.dylu.DyLU
