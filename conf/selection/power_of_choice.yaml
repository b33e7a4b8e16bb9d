# Power-of-choice: the clients with the largest losses among random candidates (Cho et al. 2020)
_target_: fedsim.simulation.selection.PowerOfChoice
