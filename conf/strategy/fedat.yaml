# FedAT: clients of similar speed form tiers, and each tier runs its own rounds (Chai et al. 2020)
_target_: fedsim.strategies.fedat.FedAT
