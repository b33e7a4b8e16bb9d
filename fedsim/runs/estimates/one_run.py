"""``--estimate`` for a single run, and the share of a stored run that is left."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.checks import check_path
from fedsim.core.errors import FedsimError
from fedsim.core.records.costs import limited_costs
from fedsim.runs.estimates import pilot
from fedsim.runs.estimates.forecast import CONTINUE, REUSE, START, Forecast, Intent
from fedsim.runs.estimates.totals import Remaining, add_up
from fedsim.runs.limits import DEFAULT_ROUNDS, load_continuable
from fedsim.runs.results import read_mapping
from fedsim.runs.storage.directory import check_free


def share_left(stored: Path, limits: Mapping[str, Any]) -> float:
    """Return the share of some limits that the run in a folder has not used; 1 if it has no results yet."""
    try:
        summary = read_mapping(stored / "summary.json")
        used = {**summary, "bytes": summary["up_bytes"] + summary["down_bytes"]}
        shares = [used[cost.column] / limits[key] for key, cost in limited_costs().items() if limits.get(key)]
    except (FedsimError, OSError, KeyError, TypeError):
        return 1.0
    if not any(stored.glob("checkpoint/checkpoint-*")):  # it starts again
        return 1.0
    return 1.0 - min(1.0, float(max(shares, default=0.0)))


def estimate_run(
    simulate: Callable[..., Any], arguments: Mapping[str, Any], name: str, intent: Intent, out: Path | None
) -> Forecast:
    """Print and return the costs of a run, given the ``arguments`` of ``simulate`` and what would happen in ``out``."""
    remaining = []
    if intent.action != REUSE:
        share = 1.0
        if intent.action == CONTINUE and out is not None:
            stop = arguments["stop"]
            share = share_left(out, vars(stop) if stop else {"rounds": DEFAULT_ROUNDS})
        remaining.append(Remaining(name, pilot.Pilot(pilot.PILOT_SECONDS).run(simulate, arguments), share))
    forecast = Forecast(out, {name: intent}, (0, 0), "", add_up(remaining, 1, [name]))
    forecast.print()
    return forecast


def estimate_call(simulate: Callable[..., Any], arguments: Mapping[str, Any]) -> Forecast:
    """Do what ``simulate(..., estimate=True)`` does, given all its arguments."""
    strategy, out, intent = arguments["strategy"], None, Intent(START)
    if arguments["out"] is not None and not callable(arguments["out"]):
        out = check_path("out", arguments["out"])
        if arguments["resume"]:
            load_continuable(out)
            intent = Intent(CONTINUE, "resume=True")
        else:
            check_free(out, arguments["overwrite"])
    with contextlib.suppress(TypeError):  # it contains a lock or a file; the real run then asks for a new object
        strategy = copy.deepcopy(strategy)  # a strategy serves only one run
    changed = {**arguments, "strategy": strategy, "estimate": False}
    return estimate_run(simulate, changed, type(strategy).__name__, intent, out)
