# Non-IID label skew with equal sizes: each client has Dirichlet class shares, each example is used once (FedDyn)
_target_: fedsim.data.partitions.EqualDirichlet
