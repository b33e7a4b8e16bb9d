"""What users' methods may do in a run, and the settings do not show. Earlier releases computed these cases wrongly."""

SPECIAL_CASES = "special_cases"
"""Key of a summary: the cases below that the run has met. A run without any has no such key."""

CHANGED_PENALTY = "changed_penalty"
"""FedADMM's rho has changed."""

LARGER_ROUND = "larger_round"
"""A synchronous strategy has given tasks to more clients than were drawn."""

LOWERED_STEPS = "lowered_steps"
"""A local rule has lowered ``ctx.steps``."""

RATE_AFTER_DRAW = "rate_after_draw"
"""The clients' learning rate, with which the server computes, has changed between a round's draw and its start."""
