# Your own graph: a file of edges or neighbours, an adjacency or mixing matrix, GML, GraphML, KONECT or Matrix Market
_target_: fedsim.devices.edges.EdgeFile
