"""The numbers of a study's final runs as a data frame, and the table of the page that summarises them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import pandas as pd

from experiments.summaries import interval_text, table
from experiments.which.measures import Measure
from fedsim.report.choice import values_text
from fedsim.runs.grouping.groups import over_seeds
from fedsim.studies.result import StudyResult


def numbers(result: StudyResult, measures: Sequence[Measure]) -> pd.DataFrame:
    """Return a row for each final run, those of the baseline first."""
    target = result.study.targets[0] if result.study.targets else None
    return pd.DataFrame(
        {"method": label, "chosen": values_text(result.chosen[label]), "seed": run.seed}
        | {each.name: each.of(run, target) for each in measures}
        for label in sorted(result.groups, key=lambda label: label != result.study.baseline)
        for run in result.groups[label]
    )


def summary(frame: pd.DataFrame, measures: Sequence[Measure]) -> str:
    """Return the Markdown table for :func:`numbers`, with a row for each method."""
    methods = {label: rows.set_index("seed") for label, rows in frame.groupby("method", sort=False)}
    baseline = next(iter(methods.values()))
    head = ["method", *(name for each in measures for name in (each.name, each.compared_by) if name)]
    rows = []
    for label, runs in methods.items():
        cells = [str(label)]
        for each in measures:
            cells.append(_mean(runs[each.name], each.digits))
            if each.compared_by and runs is baseline:
                cells.append("")
            elif each.compared_by == "ratio":
                cells.append(_ratio(runs[each.name] / baseline[each.name]))
            elif each.compared_by:
                cells.append(_mean(runs[each.name] - baseline[each.name], each.digits, sign="+"))
        rows.append(cells)
    return table(head, rows, 1)


def _mean(values: pd.Series, digits: int, sign: str = "") -> str:
    text = interval_text(over_seeds(values.dropna().tolist()), digits, sign)
    return (text.partition(" ± ")[0] if values.nunique() == 1 else text) + _count(values)


def _ratio(ratios: pd.Series) -> str:
    """Return the geometric mean and its interval: a seed with slow clients multiplies the times of all methods."""
    mean, half, n = over_seeds(np.log(ratios.dropna()).tolist())
    if n < 3:
        return "-"
    return f"{math.exp(mean):.2f} ({math.exp(mean - half):.2f} to {math.exp(mean + half):.2f}){_count(ratios)}"


def _count(values: pd.Series) -> str:
    return f", {values.count()} of {len(values)}" if values.hasnans else ""
