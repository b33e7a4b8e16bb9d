# FedExP: the server learning rate grows with the disagreement between the clients' updates (Jhunjhunwala et al. 2023)
_target_: fedsim.strategies.fedexp.FedExP
