# Byzantine clients multiply their update by a factor
_target_: fedsim.communication.attacks.Scale
