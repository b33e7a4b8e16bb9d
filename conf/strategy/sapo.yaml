# SAPO: reinforcement learning in which peers also train on their neighbours' answers, for problem=questions (Amico et al. 2025)
_target_: fedsim.strategies.sapo.SAPO
