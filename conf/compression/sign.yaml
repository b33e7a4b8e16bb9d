# Sends the sign of each entry, and the mean absolute value
_target_: fedsim.communication.compression.Sign
