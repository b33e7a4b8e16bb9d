# DFedAvg: peers train locally, then average with their neighbours (Sun et al. 2021)
_target_: fedsim.strategies.dfedavg.DFedAvg
