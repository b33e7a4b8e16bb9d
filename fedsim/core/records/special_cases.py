"""What may happen in a run, and the settings do not show."""

SPECIAL_CASES = "special_cases"
"""Key of a summary: the cases below that the run has met. A run without any has no such key."""


LARGER_ROUND = "larger_round"
"""A synchronous strategy has given tasks to more clients than were drawn."""


NOT_DETERMINISTIC = "not_deterministic"
"""A GPU has run an operation without a deterministic implementation."""

NOT_STRICT = "not_strict"
"""Torch's strict mode has rejected an operation of a task, and the run goes on without it."""

OF_TASKS = (NOT_DETERMINISTIC, NOT_STRICT)
"""The cases that trainers report."""
