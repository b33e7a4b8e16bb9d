"""What may happen in a run, and the settings do not show. Earlier releases computed most of these cases otherwise."""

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

UNSCHEDULED_STEP = "unscheduled_step"
"""The local learning rate has a schedule, which does not scale the server's step."""

UNSCHEDULED_WARNING = (
    "the schedule does not scale the server's step, because clients send mean gradients, with local.lr divided out; "
    "set strategy.schedule_server_lr=true to apply it to the server's rate, too"
)

AWAITED_GOSSIP = "awaited_gossip"
"""An event has occurred while peers waited for a gossip step that ``Peers.mixing`` does not show."""

MISREAD_GRAPH = "misread_graph"
"""An earlier release has begun the run with other edges than its file with ``%`` comments has."""

BROADCAST, IGNORED_CLASS, UNPADDED = "broadcast_function", "ignored_class", "unpadded_evaluation"
"""Keys of the manifest of a run that an earlier release has begun with a wrong loss or metric."""

LOST_PAIRS, SWAPPED_ADAPTER = "lost_pairs", "swapped_adapter"
"""Keys of the manifest of a run in which release 0.10.0 has given the user's loss or metric the wrong tensors."""

TRIED_STATISTICS, SLICED_MASK, EQUAL_GRAPHS = "tried_statistics", "sliced_mask", "equal_graphs"
"""Keys of the manifest of a run that an earlier release has begun with wrong statistics, metrics of masks, or FLOPs."""

CONVERTED_TEXT = "converted_text"
"""Key of the manifest of a run in which release 0.12.0 has given an optimizer function false for a text such as no."""

HIDDEN_SCHEDULE = "hidden_schedule"
"""Key of the manifest of a run in which release 0.9.0 has called the wrong base class of a schedule."""

GPU_ROUNDING = "gpu_rounding"
"""A GPU has run fused backward passes in stacks, large pieces of DP-SGD, the strict mode or the server's passes."""

NOT_DETERMINISTIC = "not_deterministic"
"""A GPU has run an operation without a deterministic implementation."""

NOT_STRICT = "not_strict"
"""Torch's strict mode has rejected an operation of a task, and the run goes on without it."""

OF_TASKS = (GPU_ROUNDING, NOT_DETERMINISTIC, NOT_STRICT)
"""The cases that trainers report."""
