# Non-IID: client sizes and class mixes are both Dirichlet-distributed, as in FedCompass and APPFL
_target_: fedsim.data.partitions.DualDirichlet
