# FedDyn: a dynamic regularizer at each client corrects client drift (Acar et al. 2021)
_target_: fedsim.strategies.feddyn.FedDyn
