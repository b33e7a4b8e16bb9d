# FedProto: clients keep their models, and share the mean features of each class (Tan et al. 2022)
_target_: fedsim.strategies.fedproto.FedProto
