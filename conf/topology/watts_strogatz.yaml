# A fixed small-world graph: a ring lattice with some edges rewired at random
_target_: fedsim.devices.generated_graphs.WattsStrogatz
