# MOON: a contrastive loss keeps the features of clients near those of the global model (Li et al. 2021)
_target_: fedsim.strategies.moon.Moon
