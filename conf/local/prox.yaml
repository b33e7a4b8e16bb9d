# Mini-batch SGD with a penalty on the distance to the global model, FedProx's local rule (Li et al. 2020)
_target_: fedsim.client.LocalSGD
prox: 0.01  # FedProx's mu: penalty mu/2 ||x - start||^2
