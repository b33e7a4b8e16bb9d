# Peers in a row: a ring without the edge between the last and the first
_target_: fedsim.topology.Line
