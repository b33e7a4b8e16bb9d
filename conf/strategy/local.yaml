# Local: each client trains a personal model on its own examples; a reference, whose rounds are epochs
_target_: fedsim.strategies.local.Local
