"""The numbers of a study's final runs as a data frame, and the table of the page that summarises them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pandas as pd

from experiments.summaries import table
from experiments.which.measures import Measure
from fedsim.report.choice import values_text
from fedsim.report.overview import cost_text, p_text, pair_text
from fedsim.runs.grouping.paired import Estimate, Value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.studies.result import StudyResult


def numbers(result: StudyResult, measures: Sequence[Measure]) -> pd.DataFrame:
    """Return a row for each final run, those of the baseline first. A cost has the columns ``missed`` and ``step``."""
    target, rows = result.reports[""].comparison.target, []
    for label in sorted(result.groups, key=lambda label: label != result.study.baseline):
        for run in result.groups[label]:
            rows.append({"method": label, "chosen": values_text(result.chosen[label]), "seed": run.seed})
            for each in measures:
                value, missed, step = each.of(run, target) or Value(math.nan)
                rows[-1] |= {each.name: value} | (
                    {"missed": missed, "step": step} if each.compared_by == "ratio" else {}
                )
    return pd.DataFrame(rows)


def ranking(frame: pd.DataFrame, measure: Measure) -> Ranking:
    """Return the ranking of the methods in :func:`numbers` by one measure."""
    is_cost = measure.compared_by == "ratio"
    samples: dict[str, dict[str, Value]] = {}
    for row in frame.to_dict("records"):
        details = (row.get("missed", False), row.get("step", 0.0)) if is_cost else ()
        samples.setdefault(row["method"], {})[str(row["seed"])] = Value(row[measure.name], *details)
    return Ranking(samples, relative=is_cost, larger_is_better=measure.larger_is_better)


def summary(frame: pd.DataFrame, measures: Sequence[Measure]) -> str:
    """Return the Markdown table for :func:`numbers`, with a row for each method. The first ones are bold."""
    baseline, *_ = labels = list(frame.method.unique())
    head, rows = ["method"], [[label] for label in labels]
    for each in measures:
        ranked = ranking(frame, each)
        head += [each.name, *([each.compared_by, "wins", "p"] if each.compared_by else [])]
        for label, row in zip(labels, rows, strict=True):
            mean = cost_text(ranked, label) if ranked.relative else _interval(ranked.estimates[label], each.digits)
            row.append(f"**{mean}**" if each.compared_by and ranked.is_tested and label in ranked.first else mean)
            if each.compared_by:
                row += [""] * 3 if label == baseline else _comparison(ranked, label, baseline, each.digits)
    return table(head, rows, 1)


def _comparison(ranked: Ranking, label: str, baseline: str, digits: int) -> list[str]:
    pair = ranked.pair(label, baseline)
    gain = pair_text(ranked, label, baseline) if ranked.relative else _interval(pair.estimate, digits, "+")
    return [gain, f"{pair.wins} of {pair.seeds}", "-" if math.isnan(pair.effect) else p_text(pair.p)]


def _interval(estimate: Estimate, digits: int, sign: str = "") -> str:
    half = estimate.high - estimate.value
    return f"{estimate.value:{sign}.{digits}f}" + (f" ± {half:.{digits}f}" if half > 1e-9 else "")
