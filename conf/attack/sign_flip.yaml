# Byzantine clients flip the sign of their update
_target_: fedsim.communication.attacks.SignFlip
