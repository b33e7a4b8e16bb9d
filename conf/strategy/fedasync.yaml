# FedAsync: mixes each arriving client model into the global model, with less weight if it is stale (Xie et al. 2019)
_target_: fedsim.strategies.fedasync.FedAsync
