# Your own graph: a file of edges or neighbours, an adjacency or mixing matrix, GML or GraphML
_target_: fedsim.devices.edges.EdgeFile
