"""Corrects what the summaries of the formats 1 and 2 say about privacy. Some have too small an epsilon."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.core.records.gaps import MESSAGES, UNSENT
from fedsim.core.records.release_keys import FALSE_EPSILON, UNSOUND
from fedsim.formats.from_2 import REPEATED_NOISE, release_of

_DAMAGED = (FedsimError, OSError, LookupError, TypeError, ValueError, AttributeError)

_BYPASSED = "before fedsim 0.9.0, messages of clients and results of tasks with transfer=False got no noise"


def with_true_privacy(summary: Mapping[str, Any], run: Any) -> Mapping[str, Any]:
    """Return the summary of a ``Run`` with an entry ``privacy`` that names all that its epsilon does not cover."""
    found = dict(summary)
    if run.manifest.get(UNSOUND) == REPEATED_NOISE:
        found[FALSE_EPSILON] = REPEATED_NOISE
    with suppress(*_DAMAGED):
        if "privacy" not in summary:
            found["privacy"] = _entry_of_format_1(run.config, summary)
        if found["privacy"]["neighbours"] == "example":
            return found
        gaps = []
        if run.config.get("initial") is not None and "releases" not in summary:  # 0.2.0 has not counted its run
            gaps.append("the initial model")
        if release_of(run.manifest.get("fedsim")) < (0, 9) and (bypasses := _bypasses(run, found["privacy"])):
            found[FALSE_EPSILON] = _BYPASSED
            gaps += bypasses
        if gaps:
            found["privacy"] = {**found["privacy"], "not_covered": [*found["privacy"].get("not_covered", ()), *gaps]}
    return found


def _entry_of_format_1(config: Mapping[str, Any], summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry ``privacy`` for a summary that has epsilon among its metrics only; raise an error without it."""
    epsilon = summary["metrics"]["epsilon"]
    strategy, settings = config["strategy"], config.get("privacy", {})
    own_noise = "delta" not in settings
    if own_noise:  # SpiderBoost
        noise = strategy["noise"] if "noise" in strategy else strategy["privacy"]["noise_multiplier"]
        settings = {"delta": strategy["delta"], "noise_multiplier": noise}
    sampling = strategy.get("sampling") or config.get("round", {}).get("sampling")
    # SpiderBoost used the updates of a repeated binomial draw, whose clients take the place of an absent one.
    leaves_gap = settings.get("noise_by") != "client" and (
        sampling == "online" or (sampling == "binomial" and not own_noise)
    )
    holds = epsilon is None or (leaves_gap and summary["version"] == summary["round"])
    entry = {name: settings[name] for name in ("delta", "noise_multiplier")}
    return {**entry, "epsilon": epsilon, "neighbours": "add_remove" if holds else None}


def _bypasses(run: Any, privacy: Mapping[str, Any]) -> list[str]:
    """Return what the tables of a run show to have bypassed ``privacy=gaussian``."""
    gaps, not_covered = [], privacy.get("not_covered", ())
    with suppress(*_DAMAGED):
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
    return gaps
