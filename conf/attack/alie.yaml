# Byzantine clients send harmful updates within the spread of the honest ones (Baruch et al. 2019)
_target_: fedsim.communication.attacks.Alie
