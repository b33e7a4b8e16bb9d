"""Warnings about runs whose numbers do not mean what they seem to, such as rare evaluations or divergence."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from fedsim.core.messages.warning_kinds import Warned, about
from fedsim.core.records.gaps import BYPASSED
from fedsim.core.records.special_cases import NOT_DETERMINISTIC, SPECIAL_CASES
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.findings import data_findings
from fedsim.report.computed.late import late_rows
from fedsim.report.computed.measures import COSTS, WORDS
from fedsim.report.computed.targets import Target, first_reaching
from fedsim.report.wording.conditions import unpriced_work
from fedsim.report.wording.data_use import data_use_warnings
from fedsim.runs import Run
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.groups import Groups, prefer_finished, without_references
from fedsim.runs.grouping.origins import named_groups, release_warnings
from fedsim.runs.meanings import TEST_CAVEAT, is_evaluated_at_sites, may_train_on_test_set
from fedsim.runs.site_records import IF_NOT_TRAINED, NO_SITE_EVALUATES, named_clients, site_records, site_warnings
from fedsim.runs.within_sites import BY_CHANCE, far_lower_within_sites

NOTICEABLE, LARGE = 0.1, 0.25
"""Shares of a cost by which late evaluations matter: if another group lies within this share, and in any case."""


def run_warnings(groups: Groups) -> list[str]:
    """Return one line for each kind of problem, with the groups that have it."""
    affected: dict[str, dict[str, None]] = defaultdict(dict)
    for label, runs in groups.items():
        for run in runs:
            if isinstance(caveat := run.manifest.get("compute_caveat"), str):
                affected[caveat][label] = None
            for line in (*_of_test_rows_and_sites(run), *_of_determinism(run), *_of_bypasses(run)):
                affected[line][label] = None
            if (fold := fold_of(run)) and run.clock != "wall" and run.guarantee is not None:
                affected[_spent_by_folds(fold[1])][label] = None
    lines: list[str] = [about(named_groups(list(labels)), line) for line, labels in affected.items()]
    lines += [*_pooled_warnings(groups), *data_use_warnings(groups)]
    return [*data_findings(groups), *lines, *unpriced_work(list(groups.values())), *release_warnings(groups)]


def _of_bypasses(run: Run) -> list[str]:
    """Return the run's warnings about a codec or an attack that has missed some messages."""
    lines = run.summary.get(BYPASSED)
    return list(map(str, lines)) if isinstance(lines, list) else []


def _of_determinism(run: Run) -> Iterator[str]:
    """Yield a line for each reason why a run, or its part before a resume, cannot be repeated exactly."""
    execution, changes = run.manifest.get("execution"), str(run.manifest.get("changed_on_resume"))
    if isinstance(cases := run.summary.get(SPECIAL_CASES), list) and NOT_DETERMINISTIC in cases:
        yield "not deterministic (an operation of torch on the GPU), so the same seed may give other results"
    if (
        isinstance(execution, dict) and execution.get("deterministic") is False
    ) or "'deterministic False -> " in changes:
        yield "not deterministic (pool.deterministic=false), so the same seed may give other results"


def _of_test_rows_and_sites(run: Run) -> Iterator[str]:
    yield from site_warnings(run.summary)
    if isinstance(caveat := run.summary.get(TEST_CAVEAT), str):
        yield caveat
    if may_train_on_test_set(run) and run.evaluated and not run.has_metric("evaluated_sites"):
        asks_sites = is_evaluated_at_sites(run)
        yield (
            f"no site has evaluated, and the server's metrics are {IF_NOT_TRAINED}" if asks_sites else NO_SITE_EVALUATES
        )
    elif may_train_on_test_set(run) and not run.finished:  # it has no table by site yet
        yield f"the metrics on the server's test set are {IF_NOT_TRAINED}"


def within_sites(runs: Sequence[Run], metric: str) -> float | None:
    """Return the sites' own metric, if it is far below the pooled one in at least half of the runs of a group."""
    values = [each for run in runs if (each := far_lower_within_sites(run, metric)) is not None]
    return float(np.median(values)) if values and 2 * len(values) >= len(runs) else None


def _pooled_warnings(groups: Groups) -> Iterator[str]:
    for metric in BY_CHANCE:
        if found := {label: each for label, runs in groups.items() if (each := within_sites(runs, metric)) is not None}:
            values = " to ".join(dict.fromkeys(f"{choose(found.values()):.3g}" for choose in (min, max)))
            yield Warned(
                f"{named_groups(list(found))}: the pooled {metric} is inflated by differences between the sites; "
                f"within sites, the final {metric} is only {values} (median); judge by the results by site",
                f"inflated pooled {metric}",
                severity=-min(found.values()),
            )


def _spent_by_folds(folds: int) -> str:
    return (
        f"epsilon is that of one run; the {folds} folds train on the same rows, so publishing all their models spends "
        f"privacy up to {folds} times, and the test rows are not protected"
    )


def late_round_notes(comparisons: Mapping[str, Comparison]) -> list[str]:
    """Return a line if methods with one budget of rounds average different rounds, given the comparisons by case."""
    found = {case: spans for case, each in comparisons.items() if len(spans := _late_rounds(each)) > 1}
    if not found:
        return []
    case, spans = next(iter(found.items()))
    text = "; ".join(f"{span} for {', '.join(labels)}" for span, labels in spans.items())
    if len(found) > 1:
        case = f"{len(found)} cases, such as {case}"
    where = f" in {case}" if case else ""
    return [
        f"Note: the budget is in rounds, but the late means have evaluations of different rounds{where}: {text}. "
        "The final values do not depend on the spacing of evaluations."
    ]


def _late_rounds(comparison: Comparison) -> dict[str, list[str]]:
    """Return the groups by the rounds that their late means cover; nothing unless all have one budget of rounds."""
    groups, metric = without_references(prefer_finished(comparison.groups)), comparison.target.metric
    spans, budgets, share = defaultdict(list), set(), comparison.target.late_share
    for label, runs in groups.items():
        whole = [run for run in runs if run.summary.get("stopped") == "rounds" and run.has_metric(metric)]
        budgets |= {str(run.setting("rounds")) for run in whole}
        if rounds := [int(each) for run in whole for each in run.column("round")[late_rows(run, metric, share)]]:
            first, last = min(rounds), max(rounds)
            spans[f"round {last}" if first == last else f"rounds {first} to {last}"].append(label)
    return spans if len(budgets) == 1 and metric != "round" else {}


def spacing_warnings(comparison: Comparison, measure: str | None) -> list[str]:
    """Return a line if more evaluations could change the order by the deciding ``measure``, or much of a ratio."""
    if measure and (lines := _peers_evaluated_once(comparison)):
        return lines
    if measure not in COSTS:
        return []
    return _rare_evaluations(without_references(comparison.groups), comparison.target, measure)


def _peers_evaluated_once(comparison: Comparison) -> list[str]:
    metric = comparison.target.metric
    if not (metric.startswith("nodes_") or metric == "consensus"):
        return []
    labels = [label for label, runs in comparison.groups.items() if runs[0].setting("strategy.eval_peers") == "end"]
    if not labels:
        return []
    line = (
        f"only the last evaluation has {metric}, so the late mean is that one value, and a target is reached at the "
        "end; set strategy.eval_peers=always"
    )
    return [about(named_groups(labels), line)]


def _rare_evaluations(groups: Groups, target: Target, measure: str) -> list[str]:
    """Return a line on the first cost that rare evaluations overstate: the deciding one, time, or traffic."""
    periods = {run.setting("eval_seconds") for runs in groups.values() for run in runs}
    is_shared = len(periods) == 1 and None not in periods  # then all groups are late by about the same time
    for cost, name in {COSTS[key].column: WORDS[key].word for key in (measure, "time", "bytes")}.items():
        means = {label: each for label, runs in groups.items() if (each := _cost_and_excess(runs, target, cost))}
        label = _most_overstated(means, decides=cost == COSTS[measure].column, is_shared=is_shared)
        if label is None:
            continue
        mean, excess = means[label]
        remedy = "lower eval_seconds" if is_shared else "give all methods the same small eval_seconds"
        if period := _advised_period(groups, target):
            remedy += f" (try {period:g})"
        effect = (
            f"its {name} to {target.level:g} may be up to {100 * excess / mean:.0f} % "
            f"{'shorter' if cost == 'time' else 'less'} than shown; {remedy}"
        )
        line = f"group {label}: evaluations are rare, so {effect}"
        return [Warned(line, "rare evaluations", f"{label}: {effect}", excess / mean)]
    return []


def _most_overstated(means: Mapping[str, tuple[float, float]], decides: bool, is_shared: bool) -> str | None:
    """Return the group with the largest relative excess that matters, given each group's :func:`_cost_and_excess`."""
    for label, (mean, excess) in sorted(means.items(), key=lambda each: -each[1][1] / (each[1][0] or 1)):
        others = [value for other, (value, _) in means.items() if other != label]
        may_swap = excess > NOTICEABLE * mean and any(mean - excess < each <= mean for each in others)
        if (may_swap and decides) or (others and not is_shared and excess > LARGE * mean):
            return label
    return None


def _advised_period(groups: Groups, target: Target) -> float:
    """Return a value of ``eval_seconds`` that does not noticeably delay the fastest group; 0 if no time passes."""
    found = [_cost_and_excess(runs, target, "time") for runs in groups.values()]
    shortest = min(each[0] for each in found if each is not None)
    # Half, because more evaluations shorten the times, and one digit may round up.
    return float(f"{NOTICEABLE * shortest / 2:.1g}")


def _cost_and_excess(runs: Sequence[Run], target: Target, cost: str) -> tuple[float, float] | None:
    """Return the mean cost of the runs that reach a target, and by how much more evaluations could lower it."""
    pairs = []
    for run in runs:
        row = first_reaching(run, target) if target.level is not None and run.has_metric(target.selection_column) else 0
        if row:
            measured = np.flatnonzero(~np.isnan(run.column(target.selection_column)[:row]))
            before = measured[-1] if len(measured) else 0
            costs, versions = run.column(cost), run.column("version")
            # An evaluation at the end of a round sees its model at once. One on a grid of time may be late for all.
            steps = max(versions[row] - versions[before], 1)
            unseen = 1 if run.setting("eval_seconds") else 1 - 1 / steps
            pairs.append((costs[row], unseen * (costs[row] - costs[before])))
    return (float(np.mean([each[0] for each in pairs])), float(np.mean([each[1] for each in pairs]))) if pairs else None


def divergence_warnings(comparison: Comparison) -> list[str]:
    """Return a line for each group with runs that have diverged."""
    lines: list[str] = []
    for label, by_seed in comparison.diverged.items():
        seeds = "; ".join(f"seed {seed}: {how}" for seed, how in by_seed.items())
        noise = "its noise by a smaller privacy.clip, or " if label in comparison.guarantees else ""
        remedy = f"lower {noise}its learning rate, such as local.lr"
        sites = (site for run in comparison.groups[label] for site in site_records(run.summary))
        if doubtful := sorted({site.client for site in sites if site.findings}):
            remedy = f"correct the data of {named_clients(doubtful)}"
        share = len(by_seed) / len(comparison.groups[label])
        lines.append(Warned(f"group {label}: diverged ({seeds}); {remedy}", "diverged", f"{label} ({seeds})", share))
    return lines
