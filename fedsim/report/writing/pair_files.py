"""Writes the tests of pairs as CSV: those of rankings, of a varied setting, and of claims."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from itertools import combinations

from fedsim.report.computed.claims import ClaimResult
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import COSTS, all_rankings
from fedsim.report.computed.varied import Ablation
from fedsim.report.wording.claim_texts import limit_lines
from fedsim.report.wording.overview import compared_with
from fedsim.report.writing.formats import all_digits, inert, inert_value
from fedsim.runs.grouping.cases import CLAIM_COSTS
from fedsim.runs.grouping.ranking import Ranking

CLAIMS_FILE = "report_claims.csv"

_PAIR_COLUMNS = (
    "compared_by", "estimate", "estimate_low", "estimate_high", "estimate_bound", "wins", "losses", "pairs",
    "p_holm", "p",
)  # fmt: skip


def _pair_fields(ranking: Ranking, label: str, other: str) -> list[str | int]:
    """Return the fields of ``_PAIR_COLUMNS``."""
    pair = ranking.pair(label, other)
    estimate = ["ratio" if ranking.relative else "difference", *map(all_digits, pair.estimate[:3]), pair.estimate.bound]
    return [*estimate, pair.wins, pair.losses, pair.seeds, all_digits(ranking.p_holm(label, other)), all_digits(pair.p)]


def ranking_csv(comparison: Comparison, first: Mapping[str, Ranking]) -> str:
    """Return the rankings as CSV, with a row for each measure, target and group; ``first`` has the first target's."""
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n")
    columns = "measure target group seeds reached first mean low high bound versus"
    writer.writerow([*columns.split(), *_PAIR_COLUMNS])
    for key, target, ranking in all_rankings(comparison, first):
        for label, mean in ranking.estimates.items():
            level, reached = (target.level, ranking.reached(label)) if key in COSTS else ("", "")
            is_first = str(label in ranking.first).lower()
            row = [key, level, inert(label), len(ranking.samples[label]), reached, is_first]
            row += [*map(all_digits, mean[:3]), mean.bound]
            other = compared_with(comparison, ranking, label)
            if other is not None:
                row += [inert(other), *_pair_fields(ranking, label, other)]
            else:
                row += [""] * (1 + len(_PAIR_COLUMNS))
            writer.writerow(row)
    return stream.getvalue()


def ablation_csv(found: Sequence[Ablation]) -> str:
    """Return a row for each scenario, measure, method and pair of values, of which the better one is ``value``."""
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n")
    columns = "scenario group setting value versus measure"
    writer.writerow([*columns.split(), *_PAIR_COLUMNS])
    for outcome, measure, method, ranking in found:
        for values in combinations(ranking.order, 2):
            row = [*map(inert, (outcome.case.scenario, method, outcome.case.setting)), *map(inert_value, values)]
            writer.writerow([*row, measure, *_pair_fields(ranking, *values)])
    return stream.getvalue()


def claims_csv(results: Sequence[ClaimResult]) -> str:
    """Return a row for each planned comparison, in seconds and bytes."""
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n")
    columns = "claim claim_outcome case method against measure metric target outcome compared_by lead lead_low"
    writer.writerow(f"{columns} lead_high lead_bound confidence wins losses pairs notes changed".split())
    for result in results:
        for each in result.comparisons:
            claim, judgement, target = result.claim, each.judgement, each.target
            texts = claim.text, result.outcome, each.case, claim.method, each.against, each.by
            row: list[object] = [*map(inert, texts), inert(target.metric) if target else ""]
            row += [target.level if target and each.by in CLAIM_COSTS else "", judgement.outcome]
            row += ["ratio" if judgement.relative else "difference", *map(all_digits, judgement.effect[:3])]
            row += [judgement.effect.bound, judgement.confidence, judgement.wins, judgement.losses, judgement.seeds]
            writer.writerow([*row, inert("; ".join(limit_lines(result, each))), inert(", ".join(claim.changed))])
    return stream.getvalue()
