# Half precision: 16 bits per number
_target_: fedsim.communication.compression.Half
