# Byzantine clients send a copy of an unusual honest update (Karimireddy et al. 2022)
_target_: fedsim.communication.attacks.Mimic
