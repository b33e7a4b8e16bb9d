# Backdoor: trains the model to predict one class for all images that have a bright square
_target_: fedsim.communication.attacks.Backdoor
