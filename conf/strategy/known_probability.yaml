# Known probability: weights updates by the inverse of known participation probabilities, a baseline of FedAU (Wang, Ji 2024)
_target_: fedsim.strategies.fedau.KnownProbability
