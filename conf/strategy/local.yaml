# Local: a baseline in which each client trains a personalized model on its own data alone; rounds are epochs
_target_: fedsim.strategies.local.Local
