# FedDF: the server distils the ensemble of the clients' models on its own unlabelled examples (Lin et al. 2020)
_target_: fedsim.strategies.feddf.FedDF
