# Clients with easy examples first, then more and more of the others (Vahidian et al. 2022)
_target_: fedsim.simulation.selection.ClientCurriculum
rounds: ${rounds}
