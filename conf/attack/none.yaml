# All clients are honest
_target_: fedsim.communication.attacks.Attack
