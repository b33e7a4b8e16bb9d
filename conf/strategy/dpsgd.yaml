# D-PSGD: peers make one gradient step and one gossip step in parallel (Lian et al. 2017)
_target_: fedsim.strategies.dpsgd.DPSGD
