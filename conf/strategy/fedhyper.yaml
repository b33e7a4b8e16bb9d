# FedHyper: the server learning rate grows while successive updates agree, and shrinks otherwise (Wang et al. 2024)
_target_: fedsim.strategies.fedhyper.FedHyper
