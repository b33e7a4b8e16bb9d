# Non-IID: a few classes per client, in about equal parts; the class partition of FedCompass and APPFL
_target_: fedsim.data.partitions.AppflClass
