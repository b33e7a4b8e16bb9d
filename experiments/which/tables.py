"""The numbers of a study's final runs as a data frame, and the table of the page that summarises them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pandas as pd

from experiments.summaries import table
from experiments.which.measures import Measure
from fedsim.report.computed.choice import values_text
from fedsim.report.wording.overview import cost_text, p_text, pair_text
from fedsim.runs.grouping.cases import label_in
from fedsim.runs.grouping.paired import Estimate, Value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.studies.folder.result import StudyResult

STARS = {"best": "**", "tied": "*", "": ""}


def numbers(result: StudyResult, measures: Sequence[Measure]) -> pd.DataFrame:
    """Return a row for each final run, in each scenario those of the baseline first.

    A cost has the columns ``missed`` and ``step``. Those of further costs end with the name of the cost.
    """
    rows = []
    for case, report in result.reports.items():
        groups, target = report.comparison.groups, report.comparison.target
        for label in sorted(groups, key=lambda label: label != result.study.baseline):
            chosen = values_text(result.chosen[label_in(label, case)])
            for run in groups[label]:
                row = ({"scenario": case} if case else {}) | {"method": label, "chosen": chosen, "seed": run.seed}
                for each in measures:
                    row[each.name], missed, step = each.of(run, target) or Value(math.nan)
                    if each.compared_by == "ratio":
                        end = f", {each.name}" if "missed" in row else ""
                        row |= {f"missed{end}": missed, f"step{end}": step}
                rows.append(row)
    return pd.DataFrame(rows)


def ranking(frame: pd.DataFrame, measure: Measure) -> Ranking:
    """Return the ranking of the methods in :func:`numbers` by one measure."""
    is_cost = measure.compared_by == "ratio"
    samples: dict[str, dict[str, Value]] = {}
    end = f", {measure.name}" if f"missed, {measure.name}" in frame else ""
    for row in frame.to_dict("records"):
        details = (row.get(f"missed{end}", False), row.get(f"step{end}", 0.0)) if is_cost else ()
        samples.setdefault(row["method"], {})[str(row["seed"])] = Value(row[measure.name], *details)
    return Ranking(samples, relative=is_cost, larger_is_better=measure.larger_is_better)


def summary(frame: pd.DataFrame, measures: Sequence[Measure]) -> str:
    """Return the Markdown table for :func:`numbers`, with a row for each method.

    The best is bold, and undecided methods are in italics. Methods are only compared within a scenario.
    """
    if "scenario" not in frame:
        return table(*_head_and_rows(frame, measures), 1)
    rows = []
    for scenario, part in frame.groupby("scenario", sort=False):
        head, own = _head_and_rows(part, measures)
        rows += [["" if index else str(scenario), *row] for index, row in enumerate(own)]
    return table(["scenario", *head], rows, 2)


def _head_and_rows(frame: pd.DataFrame, measures: Sequence[Measure]) -> tuple[list[str], list[list[str]]]:
    baseline, *_ = labels = list(frame.method.unique())
    head, rows = ["method"], [[label] for label in labels]
    for each in measures:
        ranked = ranking(frame, each)
        head += [each.name, *([each.compared_by, "wins", "p"] if each.compared_by else [])]
        for label, row in zip(labels, rows, strict=True):
            mean = cost_text(ranked, label) if ranked.relative else _interval(ranked.estimates[label], each.digits)
            mark = "tied" if label in ranked.noisy else ranked.mark(label)  # there is no caption to name it
            stars = STARS[mark] if each.compared_by and ranked.is_tested else ""
            row.append(f"{stars}{mean}{stars}")
            if each.compared_by:
                row += [""] * 3 if label == baseline else _comparison(ranked, label, baseline, each.digits)
    return head, rows


def _comparison(ranked: Ranking, label: str, baseline: str, digits: int) -> list[str]:
    pair = ranked.pair(label, baseline)
    gain = pair_text(ranked, label, baseline) if ranked.relative else _interval(pair.estimate, digits, "+")
    return [gain, f"{pair.wins} of {pair.seeds}", "-" if math.isnan(pair.effect) else p_text(pair.p)]


def _interval(estimate: Estimate, digits: int, sign: str = "") -> str:
    half = estimate.high - estimate.value
    return f"{estimate.value:{sign}.{digits}f}" + (f" ± {half:.{digits}f}" if half > 1e-9 else "")
