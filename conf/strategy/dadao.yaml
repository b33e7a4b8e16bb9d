# DADAO: peers compute gradients and gossip at random times, for convex problems (Nabli, Oyallon 2023, arXiv 2208.00779)
_target_: fedsim.strategies.dadao.DADAO
