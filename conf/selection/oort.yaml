# Oort: clients with large losses and short tasks, and some new ones (Lai et al. 2020)
_target_: fedsim.simulation.selection.Oort
