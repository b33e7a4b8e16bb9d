# RERCE-Fed: ADMM without dual variables, for noisy links and sampled clients (Lari et al. 2024)
_target_: fedsim.strategies.rerce.RERCE
