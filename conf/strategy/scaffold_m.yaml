# SCAFFOLD-M: SCAFFOLD with the momentum of FedAvg-M (Cheng et al. 2024)
_target_: fedsim.strategies.scaffold_m.ScaffoldMomentum
