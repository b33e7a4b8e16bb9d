"""The rows of the benchmark with their targets, and the measurement of one row."""

from __future__ import annotations

import cProfile
import gc
import io
import pstats
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from experiments.benchmarks.gpu import user_models
from experiments.benchmarks.gpu.cases import Case, Setting
from experiments.benchmarks.gpu.study import LENET, study_case
from experiments.benchmarks.gpu.turns import Plan, Timings, Turns

OUTSIDE_TARGET = 0.2
"""Largest share of a round's time that should lie outside the local steps."""

SHORT_PLAN = Plan(warm_up=1, turns=1, rounds=1)


@dataclass(frozen=True)
class Row:
    """One comparison.

    Attributes:
        what: description for the table.
        case: makes the run and its rivals.
        targets: how many times as fast as each rival fedsim should be.
        plan: the numbers of rounds. Quick rounds get more turns.
        one_step: makes the same run with one step in each task; None unless the time outside the steps is measured.
    """

    what: str
    case: Callable[[Setting], Case]
    targets: Mapping[str, float] = field(default_factory=dict)
    plan: Plan = field(default_factory=Plan)
    one_step: Callable[[Setting], Case] | None = None


def _study(method: str, changes: Mapping[str, Any] | None = None) -> Callable[[Setting], Case]:
    return partial(study_case, method=method, changes=changes or {})


def _with_server_time(method: str) -> Row:
    return Row(f"{method}, ResNet-18", _study(method), {"loop": 4}, one_step=_study(method, {"local.steps": 1}))


ROWS = {
    "fedavg": Row("FedAvg, ResNet-18", _study("FedAvg"), {"loop": 4}),
    "lenet": Row("FedAvg, LeNet", _study("FedAvg", LENET), {"loop": 4}, Plan(turns=4)),
    "scaffold_m": _with_server_time("SCAFFOLD-M"),
    "fedadmm": _with_server_time("FedADMM"),
    "dfedsam_mgs": _with_server_time("DFedSAM-MGS"),
    # In FedCompass's first rounds, most tasks are the short ones that measure a client's speed.
    "fedcompass": Row("FedCompass, ResNet-18", _study("FedCompass"), {"loop": 2}, Plan(warm_up=9)),
    "fedsam": Row("FedSAM, ResNet-18", _study("FedAvg", {"local": "sam"}), {"loop": 2}),
    "pfl": Row("pfl's CIFAR-10 benchmark", user_models.pfl_case, {"pfl": 5}, Plan(warm_up=2, turns=2, rounds=2)),
    "minilm": Row("MiniLM with LoRA", user_models.minilm_case, {"loop": 2}, Plan(warm_up=2)),
    "torchvision": Row("torchvision's ResNet-18", user_models.torchvision_case, {"loop": 2}),
    "lstm": Row("a class with an LSTM", user_models.lstm_case, {"loop": 2}, Plan(turns=3)),
    "layerdrop": Row("a CNN with LayerDrop", user_models.layer_drop_case, {"loop": 0.9}, Plan(turns=3)),
    "nondeterministic": Row("FedAvg, ResNet-18, not deterministic", _study("FedAvg", {"pool.deterministic": False})),
    "eager": Row("FedAvg, ResNet-18, without graphs", _study("FedAvg", {"pool.graphs": False}), {"loop": 0.9}),
}
"""The rows by name. MiniLM comes before torchvision, whose build for CPUs makes the import of transformers fail."""


class Result(NamedTuple):
    """The measurements of one row.

    Attributes:
        timings: those of its run.
        log: what ``run.log`` and the pool say about the training.
        outside: share of fedsim's time outside the local steps; None if it was not measured.
        profile: summary of a profile of fedsim's turns; empty if none was made.
    """

    timings: Timings
    log: str
    outside: float | None = None
    profile: str = ""


def measure_row(name: str, setting: Setting, turns: int | None = None, profiles: bool = False) -> Result:
    """Measure one of the ``ROWS``.

    Args:
        name: its name.
        setting: place and size of the benchmark.
        turns: how often each side is timed; None for the row's own number.
        profiles: whether to profile fedsim's turns, which slows them down.

    Raises:
        ModuleNotFoundError: if a library of the row is not installed.
    """
    row = ROWS[name]
    plan = SHORT_PLAN if setting.short else row.plan
    plan = replace(plan, turns=turns or plan.turns)
    torch.manual_seed(0)
    profile = cProfile.Profile() if profiles else None
    timings = _timed(row.case(setting), plan, setting.device, profile)
    result = Result(timings, _messages(setting.out / "run.log", timings.how_trained))
    if row.one_step is not None:
        one_step = _timed(row.one_step(setting)._replace(rivals={}), plan, setting.device)
        result = result._replace(outside=share_outside_steps(result.timings, one_step))
    if profile is not None:
        result = result._replace(profile=_summary(profile))
    return result


def share_outside_steps(full: Timings, one_step: Timings) -> float:
    """Return the share of the time of some rounds that remains without steps, given the same rounds with fewer steps.

    A clock around the steps would have to wait for the GPU, and so would change what it measures.
    """
    seconds_per_step = (full.seconds() - one_step.seconds()) / (full.steps - one_step.steps)
    return 1 - seconds_per_step * full.steps / full.seconds()


def _timed(case: Case, plan: Plan, device: str, profile: cProfile.Profile | None = None) -> Timings:
    gc.collect()  # the memory of earlier runs must not count for this one
    observer = Turns(plan, device, case.rivals, profile)
    case.run(observer)
    return observer.timings


def _messages(log: Path, how_trained: str) -> str:
    """Return in one line the warnings of a log, its messages from the start of the training on, and the pool's text."""
    messages, has_started = [], False
    for level, message in re.findall(r"^\S+ \S+ ([A-Z]+) (.*)$", log.read_text(), flags=re.MULTILINE):
        if message.startswith("wall time"):  # it includes the rivals' turns
            break
        has_started = has_started or message.startswith("clients are trained")
        if has_started or level != "INFO" or message.startswith("the server runs"):
            messages.append(message)
    if not any(message.endswith(how_trained) for message in messages):
        messages.append(f"at the end, clients are trained {how_trained}")
    return "; ".join(messages)


def _summary(profile: cProfile.Profile) -> str:
    text = io.StringIO()
    statistics = pstats.Stats(profile, stream=text).strip_dirs()
    statistics.sort_stats("cumtime").print_stats(70)
    statistics.sort_stats("tottime").print_stats(25)
    return text.getvalue()
