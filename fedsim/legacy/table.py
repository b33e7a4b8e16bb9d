"""The arguments, members and settings of the first release, and what they are today. Paths are below ``fedsim``."""

from __future__ import annotations

import sys
import warnings
from typing import Any, NamedTuple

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

NOT_CALLED = {
    "strategy.Strategy": dict.fromkeys(("drive", "own_problem"), "simulation.engine.ServerProgram"),
    "devices.Faults": {"draw": "devices.Faults.dropouts"},
}
"""Methods whose overrides have no effect any more, with the replacement."""


class OldPreset(NamedTuple):
    """A strategy that had a class of its own, and is now another strategy with some settings."""

    old_class: str
    """The name of its class in :mod:`fedsim.strategies._retired`."""
    base: str
    """Today's class."""
    overrides: str
    """The settings that make ``base`` this strategy."""
    keys: dict[str, str]
    """Today's keys of its old settings, in addition to those of ``base``."""


_FEDAVG, _DFEDAVG = "strategies.fedavg.FedAvg", "strategies.dfedavg.DFedAvg"
_ADAGRAD = {"server_lr": "server.lr", "beta1": "server.beta1", "tau": "server.tau"}
_ADAM = {**_ADAGRAD, "beta2": "server.beta2"}

PRESETS = {
    "average_all": OldPreset("AverageAll", "strategies.fedau.FedAU", "strategy.cutoff=1", {}),
    "average_participating": OldPreset(
        "AverageParticipating", _FEDAVG, "strategy.weighting=uniform round.sampling=online", {}
    ),
    "dfedavgm": OldPreset("DFedAvgM", _DFEDAVG, "local.momentum=0.9", {"momentum": "local.momentum"}),
    "dfedsam": OldPreset("DFedSAM", _DFEDAVG, "local=sam local.rho=0.01", {"rho": "local.rho"}),
    "dfedsam_mgs": OldPreset(
        "DFedSAMMGS", _DFEDAVG, "local=sam strategy.gossip=4 local.rho=0.01", {"rho": "local.rho"}
    ),
    "fedadagrad": OldPreset("FedAdagrad", _FEDAVG, "server=adagrad", _ADAGRAD),
    "fedadam": OldPreset("FedAdam", _FEDAVG, "server=adam", _ADAM),
    "fedadmm_released": OldPreset(
        "FedADMMReleased",
        "strategies.fedadmm.FedADMM",
        "strategy.released=true strategy.server_lr=1.0 strategy.later_server_lr=0.5",
        {"later": "switch_round"},
    ),
    "fedavgm": OldPreset("FedAvgM", _FEDAVG, "server=momentum", {"momentum": "server.momentum"}),
    "fedprox": OldPreset("FedProx", _FEDAVG, "local.prox=0.01", {"mu": "local.prox", "partial": "round.partial_work"}),
    "fedyogi": OldPreset("FedYogi", _FEDAVG, "server=yogi", _ADAM),
}

PRESET_CHOICES = {
    "local=sam": "local_rules.SAM",
    "server=adagrad": "aggregation.Adagrad",
    "server=adam": "aggregation.Adam",
    "server=momentum": "aggregation.Momentum",
    "server=yogi": "aggregation.Yogi",
}
"""The classes of the choices that presets make."""

CHOICES = {
    "partition=continuous": "retired.partitions.Continuous",
    "partition=distribution": "retired.partitions.Distribution",
    "partition=exponential": "retired.partitions.Exponential",
    "partition=inner_dirichlet": "retired.partitions.InnerDirichlet",
    "partition=linear": "retired.partitions.Linear",
    "partition=square": "retired.partitions.Square",
}
"""Choices that have no file in ``conf`` any more, with their classes."""

ADDED_GROUPS: dict[str, tuple[str, dict[str, Any]]] = {
    "optimizer": ("sgd", {"_target_": "fedsim.optimizers.Optimizer"}),
    "schedule": ("constant", {"_target_": "fedsim.optimizers.Schedule"}),
    "round": (
        "default",
        {
            "_target_": "fedsim.strategy.Round",
            "over_selection": 1.0,
            "deadline": None,
            "sampling": None,
            "stragglers": "cancel",
            "partial_work": 0.0,
        },
    ),
    "selection": ("random", {"_target_": "fedsim.simulation.selection.Selection"}),
    "aggregator": ("mean", {"_target_": "fedsim.aggregation.Mean"}),
    "compression": ("none", {"_target_": "fedsim.communication.compression.Compression"}),
    "attack": ("none", {"_target_": "fedsim.communication.attacks.Attack"}),
    "privacy": ("none", {"_target_": "fedsim.communication.privacy.Privacy"}),
}
"""The groups that stored runs lack, each with the choice and the settings that give the old behaviour."""

_UNIFORM = "AfaCd AfaCs FedAsync FedAU FedAvgMomentum FedAvgMomentumVR KnownProbability RERCE RERCECLU Scaffold"
_UNIFORM += " ScaffoldMomentum ScaffoldMomentumVR"
_PEERS = {"weighting": "uniform", "keep_variance": False, "own_start": False}

ADDED_SETTINGS: dict[str, dict[str, Any]] = {
    **{name: {"weighting": "uniform"} for name in _UNIFORM.split()},
    **{name: {"keep_optimizer": False} for name in ("LocalSGD", "SAM")},
    "CharLstm": {"every": False},
    "CheckpointSchedule": {"own_models": False},
    "Classification": {
        "targets": None,
        "loss": None,
        "metrics": None,
        "class_weights": None,
        "label_smoothing": 0.0,
        "private": "none",
        "buffers": "average",
    },
    "DFedAvg": {"gossip": 1, "merge_from": 0, "merge_until": None, **_PEERS},
    "DPSGD": _PEERS,
    "FedADMM": {
        "warm_start": False,
        "grid": None,
        "bits": 16,
        "weighting": "uniform",
        "released": False,
        "later_server_lr": None,
        "switch_round": 60,
    },
    "Mlp": {"batch_norm": False},
    "NpzFile": {"scaling": "images", "shape": None},
    "ShakespeareRoles": {"plays": "all"},
}
"""The settings of format 1 that stored runs lack, by class, with the values that give the old behaviour."""

ATTRIBUTES: dict[str, dict[str, str]] = {
    "Classification": {"draws": "draws_random_numbers"},
    "Compass": _STEPS,
    "DFedSAMMGS": {"done": ""},
    "FedAvgM": {"velocity": ""},
    "FedFix": {"due": ""},
    "Round": {"number": "", "chance": ""},
    **{name: {"first": "", "second": ""} for name in ("FedAdagrad", "FedAdam", "FedYogi")},
}
"""Other attributes that runs from Python have stored, by class: today's name, or none if there is no such one."""

ADVICE = {
    "retired.functions.idle_with_data": "fed.idle()",
    "retired.functions.number": "fedsim.check_number, with minimum= and maximum=",
    "retired.functions.optional_number": "fedsim.check_optional_number",
    "retired.functions.optional_seconds": "fedsim.check_optional_seconds",
    "retired.functions.optional_whole": "fedsim.check_optional_int",
    "retired.functions.seconds": "fedsim.core.checks.check_seconds",
    "retired.functions.whole": "fedsim.check_int, with minimum= and maximum=",
    "retired.partitions.Continuous": "partition=natural",
    "retired.partitions.Distribution": "partition=pathological",
    "retired.partitions.Exponential": "partition=size",
    "retired.partitions.InnerDirichlet": "partition=dirichlet",
    "retired.partitions.Linear": "partition=size",
    "retired.partitions.Square": "partition=size",
    "retired.records.Question": "fedsim.report.comparison.Target",
    "retired.records.RunRecord": "fedsim.Run",
    "retired.records.ask": "fedsim.report.comparison.choose_target",
    "retired.records.best_row": "Run.summary['best']",
    "retired.records.first_reaching": "fedsim.report.comparison.first_reaching",
    "retired.rules.ControlVariateSGD": "fedsim.strategies.scaffold.ScaffoldSteps",
    "strategies._retired.Anarchic": "fedsim.strategies.afa.AfaCd",
    **{
        f"strategies._retired.{each.old_class}": f"fedsim.{each.base} with {each.overrides}"
        for each in PRESETS.values()
    },
}
"""What to use instead of the classes and functions in :mod:`fedsim.retired`."""


class FedsimDeprecationWarning(DeprecationWarning):
    """A name of the first release was used."""


def warn(old: str, new: str, stacklevel: int = 2) -> None:
    """Warn that ``new`` replaces ``old``. With ``stacklevel`` 2, the warning names the line that called the caller."""
    new = ADVICE.get(new.removeprefix("fedsim."), new)
    warnings.warn(f"{old} is deprecated; use {new}", FedsimDeprecationWarning, stacklevel=stacklevel + 1)
    note_old_name(sys._getframe(stacklevel))
