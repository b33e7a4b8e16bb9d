# Centralized: one model learns from the examples of all clients; a reference, whose rounds are epochs
_target_: fedsim.strategies.centralized.Centralized
