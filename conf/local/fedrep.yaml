# FedRep: trains the private parameters (the head) first, then the shared ones (the body)
_target_: fedsim.local_rules.FedRep
