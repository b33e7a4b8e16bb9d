# Non-IID: each client has the same number of classes, each split equally among its clients (Li et al. 2022)
_target_: fedsim.data.partitions.Pathological
