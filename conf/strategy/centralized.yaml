# Centralized: a baseline that trains one model on the pooled data of all clients; rounds are epochs
_target_: fedsim.strategies.centralized.Centralized
