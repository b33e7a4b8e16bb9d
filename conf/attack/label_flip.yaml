# Data poisoning: attackers train on wrong labels
_target_: fedsim.communication.attacks.LabelFlip
