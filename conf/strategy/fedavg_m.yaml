# FedAvg-M: local steps use the last round's mean direction as momentum (Cheng et al. 2024)
_target_: fedsim.strategies.fedavg_m.FedAvgMomentum
