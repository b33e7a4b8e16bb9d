# Ditto (Li et al. 2021): each client also trains a personalized model, which is pulled towards the global model
_target_: fedsim.local_rules.Ditto
