# APFL (Deng et al. 2020): a personalized model that mixes a local model and the global model
_target_: fedsim.local_rules.APFL
