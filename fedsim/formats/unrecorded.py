"""Derives entries of a run's files that its release has not recorded from those that it has."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.core.gaps import MESSAGES, UNSENT

_MEASURES = {
    "classes": ("cross_entropy", "accuracy"), "sequence": ("cross_entropy", "accuracy"),
    "multilabel": ("binary", "macro_f1"), "numbers": ("squared", "mean_absolute_error"),
}  # fmt: skip
"""The default loss and metric for each kind of targets, in the releases that have recorded no attributes."""

_DEFAULT_STEPS = {"DPSGD": 1, "SelfRepellentWalk": 1, "OneBitAdam": 1, "SAPO": 1, "FZooS": 10}
"""What strategies of these releases take for ``local.steps=null``."""


def derived_attributes(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the objects of releases before 0.3.0 have made of the settings of the command line."""
    found: dict[str, Any] = {}
    problem, strategy = (str(values.get(f"{part}._target_")).rpartition(".")[2] for part in ("problem", "strategy"))
    if problem in ("Classification", "Regression"):
        targets = values.get("problem.targets") or ("numbers" if problem == "Regression" else "classes")
        defaults = zip(("targets", "loss", "metrics"), (targets, *_MEASURES.get(str(targets), ())), strict=False)
        found |= {f"problem.{name}": each for name, each in defaults if values.get(f"problem.{name}") is None}
    if strategy in _DEFAULT_STEPS and values.get("local.steps") is None:
        found["local.steps"] = _DEFAULT_STEPS[strategy]
    if isinstance(values.get("cohort"), int) and isinstance(values.get("clients"), int):
        found["cohort"] = min(values["cohort"], values["clients"])
    return found


def unrecorded_gaps(run: Any, not_covered: tuple[str, ...]) -> tuple[str, ...]:
    """Return what the tables of a ``Run`` show to have bypassed ``privacy=gaussian``. Releases before 0.9.0 list none.

    Args:
        run: a run with client-level privacy.
        not_covered: the gaps that it has recorded.
    """
    gaps = []
    with suppress(FedsimError, OSError, LookupError, TypeError, ValueError):  # a table is missing or damaged
        messages = run.links[run.links["src"] >= 0]
        if "the losses that select clients" in not_covered:
            messages = messages[messages["tag"] != "loss"]
        if len(messages):
            gaps.append(MESSAGES)
        # These two and their subclasses declare today why such results need no noise.
        is_svrs = "the first client, which is the server" in not_covered or run.setting("strategy.dissimilarity")
        is_rerce = run.setting("strategy.downlink_noise") is not None
        if run.setting("privacy.noise_by") == "client" and not (is_svrs or is_rerce):
            applied = run.events[run.events["outcome"] == "applied"]
            if (applied["up_bytes"] == 0).any():
                gaps.append(UNSENT)
    return tuple(gaps)


def privacy_entry(config: Mapping[str, Any], summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry ``privacy`` for a summary of fedsim 0.1, which has epsilon among its metrics only."""
    strategy, settings = config["strategy"], config.get("privacy", {})
    own_noise = "delta" not in settings
    if own_noise:  # SpiderBoost, started from Python or from the command line
        settings = strategy.get("privacy") or {"delta": strategy["delta"], "noise_multiplier": strategy["noise"]}
    sampling = strategy.get("sampling") or config.get("round", {}).get("sampling")
    # SpiderBoost used the updates of a repeated binomial draw, whose clients take the place of an absent one.
    leaves_gap = settings.get("noise_by") != "client" and (
        sampling == "online" or (sampling == "binomial" and not own_noise)
    )
    epsilon = summary["metrics"]["epsilon"]
    holds = epsilon is None or (leaves_gap and summary["version"] == summary["round"])
    return {**settings, "epsilon": epsilon, "neighbours": "add_remove" if holds else None}
