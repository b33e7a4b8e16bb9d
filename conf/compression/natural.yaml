# Natural compression: rounds to powers of two, 9 bits per number
_target_: fedsim.communication.compression.NaturalCompression
