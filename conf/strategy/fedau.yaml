# FedAU: weights each client's updates by the mean interval between its participations (Wang, Ji 2024)
_target_: fedsim.strategies.fedau.FedAU
