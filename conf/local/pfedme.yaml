# pFedMe (Dinh et al. 2020): the global model follows personalized models that are pulled towards it
_target_: fedsim.local_rules.PFedMe
