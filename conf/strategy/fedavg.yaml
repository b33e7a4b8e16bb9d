# FedAvg: the server averages the clients' updates in synchronous rounds (McMahan et al. 2017)
_target_: fedsim.strategies.fedavg.FedAvg
