# Rounds of a synchronous server: how many clients are sampled, and when a round ends
_target_: fedsim.strategy.Round
