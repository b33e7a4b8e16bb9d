# No differential privacy
_target_: fedsim.communication.privacy.Privacy
