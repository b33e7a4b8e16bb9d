"""The arguments and members of the first release, and what they are today. Paths are below ``fedsim``."""

from __future__ import annotations

import sys
import warnings

from fedsim.legacy.defaults import note_old_name

_ROUND = {
    "over_selection": "round.over_selection",
    "deadline": "round.deadline",
    "selection": "round.sampling",
    "stragglers": "round.stragglers",
}
_RULE = {"lr_decay": "schedule.factor", "keep": "keep_model", "sends": "uploads"}
_TIMES = {"up": "online_time", "down": "offline_time"}
_STEPS = {"least_steps": "min_steps", "most_steps": "max_steps"}

ARGUMENTS = {
    "client.LocalSGD": _RULE,
    "client.LocalSGD.replace": _RULE,
    "devices.availability.Cyclic": _TIMES,
    "devices.availability.Diurnal": {"timezones": "phase_spread"},
    "devices.availability.LabelCorrelated": {"come": "p_return"},
    "devices.availability.Markov": _TIMES,
    "local_rules.SAM": _RULE,
    "plots.curves.curve": {"most": "max_points"},
    "plots.curves.metric_against": {"runs_by_group": "runs"},
    "plots.curves.overview": {"runs_by_group": "runs", "judged_on": "target_metric"},
    "plots.timeline.client_timeline": {"most": "max_rows"},
    "runs.simulate.simulate": {"labels": "choices"},
    "simulation.engine.Simulation.dispatch": {"local": "not transfer", "held": "not send_start"},
    "strategies.afa.AfaCd": {"most_steps": "max_steps"},
    "strategies.afa.AfaCs": {"most_steps": "max_steps"},
    "strategies.fedadmm.FedADMM": _ROUND,
    "strategies.fedau.FedAU": _ROUND,
    "strategies.fedau.KnownProbability": _ROUND,
    "strategies.fedavg.FedAvg": _ROUND,
    "strategies.fedavg_m.FedAvgMomentum": _ROUND,
    "strategies.fedavg_m.FedAvgMomentumVR": _ROUND,
    "strategies.fedbuff.FedBuff": {"weighting=equal": "weighting=uniform"},
    "strategies.fedcompass.Compass": _STEPS,
    "strategies.fedcompass.FedCompass": _STEPS,
    "strategies.scaffold.Scaffold": _ROUND,
    "strategies.scaffold_m.ScaffoldMomentum": _ROUND,
    "strategies.scaffold_m.ScaffoldMomentumVR": _ROUND,
    "strategy.Round": {"selection": "sampling"},
    "strategy.Synchronous": _ROUND,
}
"""Arguments of today's classes and functions, which are also their configuration keys: today's name by the old one.

A name with a dot is a setting of another group, and in Python of the object that is passed under the group's name.
"""

_ALL_OF_ROUND = " ".join(_ROUND)

POSITIONS = {
    "aggregation.mean_direction": (1, "rate"),
    "client.LocalSGD": (8, "lr_decay keep"),
    "flower.simulated.FlowerApp": (1, "batch_size epochs local_steps evaluate_cost"),
    "problems.classification.Classification": (3, "validation client_validation client_test precision compile"),
    "strategies.fedadmm.FedADMM": (7, _ALL_OF_ROUND),
    "strategies.fedau.FedAU": (2, "server_lr deadline selection stragglers server"),
    "strategies.fedau.KnownProbability": (2, "server_lr deadline selection stragglers server"),
    "strategies.fedavg.FedAvg": (3, f"{_ALL_OF_ROUND} server"),
    "strategies.fedavg_m.FedAvgMomentum": (2, f"server_lr {_ALL_OF_ROUND}"),
    "strategies.fedavg_m.FedAvgMomentumVR": (2, f"server_lr {_ALL_OF_ROUND}"),
    "strategies.scaffold.Scaffold": (2, f"server_lr {_ALL_OF_ROUND} server"),
    "strategies.scaffold_m.ScaffoldMomentum": (2, f"server_lr {_ALL_OF_ROUND}"),
    "strategies.scaffold_m.ScaffoldMomentumVR": (2, f"server_lr {_ALL_OF_ROUND}"),
    "strategy.Synchronous": (1, f"{_ALL_OF_ROUND} server"),
}
"""The position from which the order of arguments has changed, and their old order from there on.

The old argument at this position is a number and today's is none, which tells the two orders apart.
"""

MEMBERS = {
    "client.Context": {"point": "start_copy", "follow": "step_along", "update": "whole_update"},
    "client.LocalSGD": {
        **_RULE,
        "around": "wrapping",
        "measured": "trains_at_dispatch",
        "unread": "write_only_state",
    },
    "devices.availability.Availability": {"meet": "use_class_counts", "shares": "online_share"},
    "devices.availability.Cyclic": _TIMES,
    "devices.availability.Markov": _TIMES,
    "devices.compute.Compute": {"speeds": "draw_seconds_per_step"},
    "federation.Federation": {"kept": "client_states", "presence": "online_share", "profile": "expected_seconds"},
    "problems.Problem": {"on": "to_device"},
    "strategies.fedcompass.Assignment": {"latest": "deadline"},
    "strategies.fedcompass.Compass": {**_STEPS, "expire": "must_aggregate"},
    "strategies.fedcompass.Group": {"latest": "deadline"},
    "strategy.Round": {"selection": "sampling"},
    "strategy.Strategy": {
        "settle": "schedule",
        "everybody": "all_clients_participate",
        "steps_by": "no_server_reason",
        "unsaved": "no_checkpoint_reason",
    },
}
"""Methods and attributes of today's classes: today's name by the old one. Subclasses may use and override both."""

ROUND_STATE = {"number", "chance", "waiting", "replies", "over", "open", "receive", "lose", "expire", "close"}
"""The members of ``Round`` that :class:`fedsim.retired.rounds.OldRound` restores."""

NOT_CALLED = {
    "strategy.Strategy": dict.fromkeys(("drive", "own_problem"), "simulation.engine.ServerProgram"),
    "devices.Faults": {"draw": "devices.Faults.dropouts"},
}
"""Methods whose overrides have no effect any more, with the replacement."""


class FedsimDeprecationWarning(DeprecationWarning):
    """A name of the first release was used."""


def warn(old: str, new: str, stacklevel: int = 2) -> None:
    """Warn that ``new`` replaces ``old``. With ``stacklevel`` 2, the warning names the line that called the caller."""
    from fedsim.legacy.choices import ADVICE

    new = ADVICE.get(new.removeprefix("fedsim."), new)
    warnings.warn(f"{old} is deprecated; use {new}", FedsimDeprecationWarning, stacklevel=stacklevel + 1)
    note_old_name(sys._getframe(stacklevel))
