"""Warnings about runs whose numbers do not mean what they seem to: budgets cut short, reversed metrics, divergence."""

from __future__ import annotations

from collections import defaultdict

from fedsim.report.comparison import Comparison, reversed_metrics
from fedsim.report.unpriced import unpriced_work
from fedsim.runs.grouping.corrections import correction_warnings
from fedsim.runs.grouping.groups import Groups
from fedsim.runs.grouping.origins import named_groups
from fedsim.runs.limits import cut_short


def run_warnings(groups: Groups) -> list[str]:
    """Return one line for each kind of problem, with the groups that have it."""
    affected: dict[str, dict[str, None]] = defaultdict(dict)
    for label, runs in groups.items():
        for run in runs:
            if line := cut_short(run.config, run.manifest.get("choices"), run.summary.get("stopped")):
                affected[line][label] = None
            if isinstance(caveat := run.manifest.get("compute_caveat"), str):
                affected[caveat][label] = None
            # Later formats store the directions that a problem has stated.
            if run.manifest.get("format", 1) in (0, 1) and (names := reversed_metrics(run)):
                line = (
                    f"an earlier fedsim took the direction of {', '.join(names)} the wrong way round, so the target "
                    "and the columns *_worst of its runs are wrong; run them again"
                )
                affected[line][label] = None
    lines = [f"{named_groups(list(labels))}: {line}" for line, labels in affected.items()]
    return [*lines, *unpriced_work(list(groups.values())), *correction_warnings(groups)]


def divergence_warnings(comparison: Comparison) -> list[str]:
    """Return a line for each group with runs that have diverged."""
    lines = []
    for label, by_seed in comparison.diverged.items():
        seeds = "; ".join(f"seed {seed}: {how}" for seed, how in by_seed.items())
        noise = "its noise by a smaller privacy.clip, or " if label in comparison.guarantees else ""
        lines.append(f"group {label}: diverged ({seeds}); lower {noise}its learning rate, such as local.lr")
    return lines
