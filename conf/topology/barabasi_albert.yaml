# A fixed scale-free graph from preferential attachment, with a few hubs
_target_: fedsim.devices.generated_graphs.BarabasiAlbert
