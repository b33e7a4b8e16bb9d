# RERCE-Fed with continual local updates: all clients train, but only a few communicate (Lari et al. 2024)
_target_: fedsim.strategies.rerce.RERCECLU
