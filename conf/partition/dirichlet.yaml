# Non-IID label skew: each class is divided among the clients in Dirichlet shares; smaller alpha means more skew
_target_: fedsim.data.partitions.Dirichlet
