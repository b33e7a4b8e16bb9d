# Peer 0 is the only neighbour of all others
_target_: fedsim.topology.Star
