# FZooS: zeroth-order optimization with surrogates of the clients' losses, for few parameters (Shu et al. 2023)
_target_: fedsim.strategies.fzoos.FZooS
