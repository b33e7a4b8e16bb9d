# Peers on a lattice with wrap-around, as square as their number allows
_target_: fedsim.devices.generated_graphs.Torus
