"""Writes the numbers of single runs as CSV, from which a reader can recompute the tests of a report."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator, Sequence

from fedsim.report.computed.claims import ClaimResult
from fedsim.report.computed.measures import OWN, all_rankings, run_values
from fedsim.report.computed.outcome import Outcome
from fedsim.report.computed.targets import Target
from fedsim.report.writing.formats import all_digits, inert
from fedsim.runs.grouping.cases import CLAIM_COSTS
from fedsim.runs.grouping.folds import fold_of, seed_of
from fedsim.runs.grouping.ranking import Ranking

SEEDS_FILE = "report_seeds.csv"

_COLUMNS = "case scenario group seed fold measure metric target value missed step compared_by better ranked"


def seeds_csv(outcomes: Sequence[Outcome], claims: Sequence[ClaimResult]) -> str:
    """Return a row for each run, and each measure and target by which it is ranked or a claim is tested."""
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n")
    writer.writerow(_COLUMNS.split())
    for outcome in outcomes:
        tested = {_names(*each[:2]): each for each in all_rankings(outcome.comparison, outcome.rankings)}
        for each in (each for claim in claims for each in claim.comparisons):
            if each.target and each.case == outcome.case.label:
                is_larger = each.target.larger_is_better and each.by not in CLAIM_COSTS
                unranked = Ranking({}, relative=each.judgement.relative, larger_is_better=is_larger)
                tested.setdefault(_names(each.by, each.target), (each.by, each.target, unranked))
        for measure, target, ranking in tested.values():
            writer.writerows(_rows(outcome, measure, target, ranking))
    return stream.getvalue()


def _names(measure: str, target: Target) -> tuple[str, str, float | None]:
    """Return the fields ``measure``, ``metric`` and ``target``."""
    return measure, inert(target.metric), None if measure in ("late", "final", OWN) else target.level


def _rows(outcome: Outcome, measure: str, target: Target, ranking: Ranking) -> Iterator[list[object]]:
    case, groups = outcome.case, outcome.comparison.groups
    how = "ratio" if ranking.relative else "difference", "larger" if ranking.larger_is_better else "smaller"
    for label, values in run_values(groups, target, measure).items():
        for (key, each), run in zip(values.items(), groups[label], strict=True):
            if each is not None:
                fold, _ = fold_of(run) or ("", 0)
                row = [*map(inert, (case.label, case.scenario, label)), seed_of(key), fold, *_names(measure, target)]
                row += [all_digits(each.value), str(each.missed).lower(), all_digits(each.step)]
                yield [*row, *how, str(label in ranking.order).lower()]
