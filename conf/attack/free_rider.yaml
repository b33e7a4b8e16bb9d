# Free riders send the last change of the global model instead of training
_target_: fedsim.communication.attacks.FreeRider
