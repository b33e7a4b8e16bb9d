"""Writes the table of strategies in ``reference/compatibility.md``: python docs/generate.py

The table is found by trial: each run is prepared with all its checks, and stopped before it trains.
"""

from __future__ import annotations

import copy
import logging
import re
from functools import cache
from pathlib import Path
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import choices
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError
from fedsim.flower.checks.deployable import check_deployable
from fedsim.pool import InlinePool

FOLDER = Path(__file__).parent
PAGE = FOLDER / "reference" / "compatibility.md"

FEATURES = {
    "server optimizer": "server=momentum",
    "robust aggregation": "aggregator=median",
    "compression": "compression=topk",
    "central DP": "privacy=gaussian",
    "local DP": "privacy=gaussian privacy.noise_by=client",
    "DP-SGD": "privacy=examples",
    "Byzantine updates": "attack=sign_flip",
    "offline clients": "availability=markov",
    "BatchNorm": "model.batch_norm=true",
    "private head": "problem.private=head problem.client_test=0.2",
}
"""The settings that are tried with each strategy, by the heading of their column."""

TEXT = """# What works with what

<!-- docs/generate.py writes everything before "Other limits". -->

This page shows which features each strategy supports, and which features work only in a simulation. If you combine
settings that do not work together, fedsim rejects them before the run starts, with a message that says what to change.
The same checks apply in Python, on the command line and in deployments.

## Strategies

In the table, "yes" means that fedsim accepts the strategy together with the settings of that column, which are listed
here. The three columns on differential privacy (DP) also need `strategy.weighting=uniform` if the strategy has this
setting.

{features}

Strategies with the same answers share a row. A dash means that the column does not apply, because the strategy's
default problem has no PyTorch module. The last column refers to runs on real machines:
{deployable} of the {count} strategies can be deployed.

{table}

## Other limits{limits}"""


class _AcceptedError(Exception):
    """The run has passed all checks."""


class _NoPool(InlinePool):
    def open(self, *arguments: Any) -> None:
        raise _AcceptedError


@cache
def _composed(words: str) -> tuple[dict[str, Any], dict[str, str]]:
    return compose_run(words.split(), FOLDER)


def works(strategy: str, feature: str | None) -> str:
    """Return the cell for a strategy and the settings of a feature, or for a deployment if ``feature`` is None."""
    # Composing each pair would take ten times as long as its checks.
    config, chosen = copy.deepcopy(_composed(f"strategy={strategy}"))
    has_module = chosen["problem"] == "classification"
    if has_module:
        config["data"] = _composed("data=digits")[0]["data"]  # quick to load
    group = re.split("[.=]", feature or "")[0]
    if group in ("model", "problem") and not has_module:
        return "-"
    if feature is not None:
        config[group], chosen[group] = (each[group] for each in _composed(feature))
    if group == "privacy" and "weighting" in config["strategy"]:
        config["strategy"]["weighting"] = "uniform"
    try:
        assembly = Assembly(config, chosen)
        if feature is None:
            assembly.prepare()
            check_deployable(assembly)
        else:
            assembly.pool = _NoPool()
            assembly.run()
    except ConfigError:
        return "no"
    except _AcceptedError:
        pass
    return "yes"


def page() -> str:
    """Return the whole page."""
    names = sorted(choices("strategy", FOLDER).keys() - {"flower"})
    by_cells: dict[tuple[str, ...], list[str]] = {}
    for name in names:
        by_cells.setdefault(tuple(works(name, each) for each in (*FEATURES.values(), None)), []).append(f"`{name}`")
    most_flexible_first = sorted(by_cells, key=lambda cells: -cells.count("yes"))
    rows = [f"| {', '.join(by_cells[cells])} | {' | '.join(cells)} |" for cells in most_flexible_first]
    headings = ["strategy", *FEATURES, "deployment"]
    return TEXT.format(
        features="\n".join(f"- {heading}: `{words}`" for heading, words in FEATURES.items()),
        deployable=sum(len(group) for cells, group in by_cells.items() if cells[-1] == "yes"),
        count=len(names),
        table="\n".join([f"| {' | '.join(headings)} |", "|---" * len(headings) + "|", *rows]),
        limits=PAGE.read_text().partition("\n## Other limits")[2],
    )


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    PAGE.write_text(page())
