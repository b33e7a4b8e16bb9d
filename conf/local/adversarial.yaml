# Federated adversarial training (Li et al. 2022): examples are perturbed to raise the loss
_target_: fedsim.local_rules.Adversarial
