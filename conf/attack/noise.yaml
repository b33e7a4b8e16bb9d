# Byzantine clients send random numbers
_target_: fedsim.communication.attacks.Noise
