# The graph in a file with one edge per line
_target_: fedsim.devices.edges.EdgeFile
