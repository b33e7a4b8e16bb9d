"""The numbers of a comparison as tables of readable texts."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

from fedsim.plots.style import MEGABYTE
from fedsim.report.computed.comparison import Comparison, backhaul_of
from fedsim.report.computed.computation import computation_of, counting_runs, has_computation, relative_computation
from fedsim.report.computed.concurrency import work_of
from fedsim.report.computed.energy import energy_of, has_energy
from fedsim.report.computed.summaries import Summary, cost_difference
from fedsim.report.computed.targets import Target
from fedsim.runs import Run
from fedsim.runs.grouping.folds import seed_count
from fedsim.runs.grouping.groups import Interval, distinctions
from fedsim.runs.grouping.labels import strategy_name
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.grouping.ranking import Mark
from fedsim.runs.grouping.rounding import NONE, decimals_for, number_text, ratio_texts, rounded
from fedsim.runs.reference import is_reference

_MEAN = "mean ± half-width of the 95 % confidence interval"


@dataclass(frozen=True)
class TextTable:
    """A table of texts. The first column is aligned to the left, and the others to the right."""

    heading: str
    columns: list[str]
    rows: list[list[str]]
    notes: Sequence[str] = ()
    """Lines below the table."""


class Cell(NamedTuple):
    """A text in a :class:`PaperTable`."""

    text: str
    mark: Mark = ""


class PaperTable(NamedTuple):
    """A table for a paper."""

    name: str
    """The end of its ``\\label``; empty for none."""
    caption: str
    columns: Sequence[str]
    sections: Mapping[str, Sequence[Sequence[Cell]]]
    """The rows below each title, which may be empty."""
    setting: str = ""
    """The setting whose values are the columns of results."""
    above: Mapping[int, str] = {}
    """The upper heading of columns, by their number; default: the setting. Equal neighbours share one."""
    keys: int = 1
    """So many columns at the left name a row."""


def text_tables(comparison: Comparison) -> list[TextTable]:
    """Return the tables of a report: results, totals of whole runs, and, with a baseline, differences from it."""
    differences = [_difference_table(comparison)] if comparison.baselines else []
    energy = [_energy_table(comparison)] if has_energy(comparison) else []
    tables = [*_result_tables(comparison), _totals_table(comparison), *differences, *energy]
    tables += _backhaul_tables(comparison)
    if has_computation(comparison):
        tables.append(_computation_table(comparison))
    return [with_caveats(tables[0], comparison), *tables[1:]]


def with_caveats(table: TextTable, comparison: Comparison, diverged_too: bool = True) -> TextTable:
    """Return a table of groups with the columns ``epsilon`` and ``diverged``, if any group has such a value."""
    epsilons = {
        label: f"{each.epsilon:.4g}{'*' if each.caveat else ''}" for label, each in comparison.guarantees.items()
    }
    diverged = {label: f"{len(seeds)}/{len(comparison.groups[label])}" for label, seeds in comparison.diverged.items()}
    added = {name: texts for name, texts in (("epsilon", epsilons), ("diverged", diverged_too and diverged)) if texts}
    rows = [[*row, *(texts.get(row[0], NONE) for texts in added.values())] for row in table.rows]
    notes = [f"{label}: {each.describe()}" for label, each in comparison.guarantees.items()]
    return TextTable(table.heading, [*table.columns, *added], rows, notes)


def _result_tables(comparison: Comparison) -> list[TextTable]:
    """Return the table with the metric of each group, and the time, rounds and traffic until it reached the target.

    With several targets, the times, rounds and traffic are in a second table. Without evaluations, there is no table.
    """
    target, groups = comparison.target, comparison.groups
    if target.metric == "round" and target.level is None:  # the runs have no evaluations
        return []
    columns = ["group", "seeds", f"final {target.name}", target.best_name]
    rows = [
        [label, str(seed_count(groups[label])), metric_text(summary.final, target), metric_text(summary.best, target)]
        for label, summary in comparison.summaries[0].items()
    ]
    if comparison.worst:
        columns.append("final worst tenth")
        for row, label in zip(rows, groups, strict=True):
            row.append(metric_text(comparison.worst[label], target) if label in comparison.worst else NONE)
    effort_columns = [*_effort_columns(comparison), "reached"]
    if len(comparison.targets) > 1:
        misses = any(
            each.time.n < len(groups[label]) and not math.isnan(each.time.mean)
            for of_target in comparison.summaries
            for label, each in of_target.items()
        )
        caption = (
            "to each target; a run that missed it counts with its whole budget"
            if misses
            else "to each target, over the seeds that reached it"
        )
        effort_rows = [
            [label, f"{each.level:g}", *_effort(summaries[label], runs)]
            for label, runs in groups.items()
            for each, summaries in zip(comparison.targets, comparison.summaries, strict=True)
        ]
        efforts = [TextTable(caption, ["group", "target", *effort_columns], effort_rows)]
    else:
        efforts = []
        if target.level is not None:
            columns += effort_columns
            for row, (label, runs) in zip(rows, groups.items(), strict=True):
                row += _effort(comparison.summaries[0][label], runs)
    return [TextTable(heading(comparison), columns, rows), *efforts]


def _effort_columns(comparison: Comparison) -> list[str]:
    return [f"time to target [{comparison.time_unit}]", "rounds to target", "traffic to target [MB]"]


def _effort(summary: Summary, runs: Sequence[Run]) -> list[str]:
    """Return time, rounds and traffic until a group reached the target, and how many of its seeds did so."""
    reached = NONE if is_reference(runs[0]) else f"{summary.time.n}/{len(runs)}"
    costs = ((_seconds, summary.time), (_count, summary.rounds), (_megabytes, summary.bytes))
    return [*(_cost(text, value, len(runs)) for text, value in costs), reached]


def _cost(text: Callable[[Interval], str], value: Interval, seeds: int) -> str:
    """Return a mean cost to the target, as in ``> 12.3`` if some of the ``seeds`` have missed it."""
    return text(value) if value.n == seeds or math.isnan(value.mean) else f"> {text(value._replace(n=seeds))}"


def _cost_difference(comparison: Comparison, label: str, target: Target, column: str) -> str:
    """Return the difference of a group from its baseline in a cost, as a bound if seeds have missed the target."""
    baseline = comparison.groups[comparison.baselines[label]] if label in comparison.baselines else []
    value, bound = cost_difference(comparison.groups[label], baseline, target, column)
    return f"{bound} {_difference(value, MEGABYTE if column == 'bytes' else 1)}".lstrip()


def _totals_table(comparison: Comparison) -> TextTable:
    """Return the table with the totals of each group from the start to the end of its runs."""
    columns = ["group", f"time [{comparison.time_unit}]", "rounds", "server steps", "updates", "traffic [MB]", "tasks"]
    rows = [
        [
            label,
            _seconds(total.time),
            _count(total.rounds),
            _count(total.server_steps),
            _count(total.updates),
            _megabytes(total.bytes),
            _outcomes_text(total.outcomes),
            total.weighting or NONE,
        ]
        for label, total in comparison.totals.items()
    ]
    for row in rows:
        if is_reference(comparison.groups[row[0]][0]):  # its time and traffic mean nothing
            row[1] = row[5] = NONE
    caption = f"whole runs, {_MEAN} over seeds"
    columns.append("weighting")
    work = [work_of(runs).values() for runs in comparison.groups.values()]
    if any(each.n for means in work for each in means):
        caption += "; concurrency: mean number of clients that train or transfer; training: sum over all clients"
        columns += ["concurrency", "training [s]"]
        rows = [[*row, *map(_seconds, means)] for row, means in zip(rows, work, strict=True)]
    return TextTable(caption, columns, rows)


def _outcomes_text(means: Mapping[str, float]) -> str:
    """Return what became of the tasks. Pending ones have no outcome: the end of the run has cut them off."""
    return ", ".join(f"{round(mean, 1):g} {outcome}" for outcome, mean in means.items() if outcome != "pending") or NONE


def _difference_table(comparison: Comparison) -> TextTable:
    """Return the table of differences from the baseline, with a row for each group and target."""
    target, has_several = comparison.target, len(comparison.targets) > 1
    columns = ["group", "baseline", *(["target"] if has_several else []), f"final {target.name}", target.best_name]
    if target.level is not None:
        columns += _effort_columns(comparison)
    decimals = 4 if "accuracy" in target.metric else None
    rows = []
    for label, baseline in comparison.baselines.items():
        for each, differences in zip(comparison.targets, comparison.differences, strict=True):
            final, best, *_ = differences[label]
            row = [label, baseline, *([f"{each.level:g}"] if has_several else [])]
            row += [_difference(final, decimals=decimals), _difference(best, decimals=decimals)]
            if target.level is not None:
                row += [_cost_difference(comparison, label, each, column) for column in ("time", "round", "bytes")]
            rows.append(row)
    caption = f"difference from the baseline, paired by seed: {_MEAN} (number of seeds)"
    return TextTable(caption, columns, rows)


def _energy_table(comparison: Comparison) -> TextTable:
    """Return the table of the clients' energy, with a row for each group and target."""
    has_target = comparison.target.level is not None
    shown = {
        "group": True,
        "target": len(comparison.targets) > 1,
        "energy to target [J]": has_target,
        "reached": has_target,
        "difference from the baseline [J]": has_target and bool(comparison.baselines),
        **dict.fromkeys(("whole run [J]", "wasted [%]", "largest use of a client [J]"), True),
    }
    rows = []
    for label, runs in comparison.groups.items():
        for target in comparison.targets:
            joules, total, wasted, largest, _ = energy_of(comparison, label, target).values()
            reached = f"{joules.n}/{len(runs)}" if total.n else NONE
            row = [label, f"{target.level or 0:g}", _cost(_seconds, joules, len(runs)), reached]
            row.append(_cost_difference(comparison, label, target, "joules"))
            row += [_seconds(total), interval_text(wasted, 1, 0.01), _seconds(largest)]
            rows.append(list(compress(row, shown.values())))
    caption = f"energy of the clients, {_MEAN} over seeds"
    note = "Servers, the core network and idle power are not counted. Wasted: tasks whose updates were not applied"
    return TextTable(caption, list(compress(shown, shown.values())), rows, [note])


def _computation_table(comparison: Comparison) -> TextTable:
    """Return the table of the clients' computation, with a row for each group and target."""
    has_target = comparison.target.level is not None
    shown = {
        "group": True,
        "target": len(comparison.targets) > 1,
        "gradients per local step": True,
        "computation to target": has_target,
        "relative to the baseline": has_target and bool(comparison.baselines),
        "whole run": True,
    }
    rows = []
    for label, runs in comparison.groups.items():
        for target in comparison.targets:
            per_step, to_target, total = computation_of(comparison, label, target).values()
            row = [label, f"{target.level or 0:g}", interval_text(per_step._replace(half=math.nan), 2)]
            row += [_cost(_large_count, to_target, len(runs)), _ratio(relative_computation(comparison, label, target))]
            rows.append(list(compress([*row, _large_count(total)], shown.values())))
    caption = f"computation of the clients in gradients of one example, {_MEAN} over seeds"
    notes = ["A forward pass counts as a third of a gradient. The server's work and other arithmetic are not counted"]
    if shown["relative to the baseline"]:
        notes.append("Relative to the baseline: the ratio of the computation until the target")
    methods = [label for label, runs in comparison.groups.items() if not is_reference(runs[0])]
    if unknown := [label for label in methods if not counting_runs(comparison, label)]:
        notes.append(f"Not recorded in all runs of: {', '.join(unknown)}")
    return TextTable(caption, list(compress(shown, shown.values())), rows, notes)


def _large_count(value: Interval) -> str:
    if not value.n:
        return NONE
    half = "" if math.isnan(value.half) else f" ± {number_text(value.half)}"
    return number_text(value.mean) + half


def _ratio(estimate: Estimate | None) -> str:
    """Return a ratio with its interval, as in ``1.92 (1.80 to 2.04)``, or a bound such as ``> 1.92``."""
    if estimate is None:
        return NONE
    value, low, high = ratio_texts(*estimate[:3])
    if estimate.bound or math.isnan(estimate.low):
        return f"{estimate.bound} {value}".lstrip()
    return f"{value} ({low} to {high})"


def _backhaul_tables(comparison: Comparison) -> list[TextTable]:
    """Return the table of the traffic between edge servers and the server, if any run has edges."""
    shown = {
        "group": True,
        "target": len(comparison.targets) > 1,
        "backhaul to target [MB]": comparison.target.level is not None,
        "whole run [MB]": True,
    }
    rows = []
    for label, runs in comparison.groups.items():
        for target in comparison.targets:
            if means := backhaul_of(comparison, label, target):
                to_target, total = means.values()
                row = [label, f"{target.level or 0:g}", _cost(_megabytes, to_target, len(runs)), _megabytes(total)]
                rows.append(list(compress(row, shown.values())))
    caption = f"traffic between the edge servers and the central server, {_MEAN} over seeds"
    note = "The other tables count only the traffic on the clients' links"
    return [TextTable(caption, list(compress(shown, shown.values())), rows, [note])] if rows else []


def heading(comparison: Comparison) -> str:
    """Return one line with the metric, the meaning of the numbers, the target, and the settings that differ."""
    groups, target = comparison.groups, comparison.target
    strategies = {strategy_name(runs[0]) for runs in groups.values()}
    strategy = strategies.pop() if len(strategies) == 1 else ""  # labels only name strategies that differ
    prefix = f"{strategy}: " if strategy and list(groups) != [strategy] else ""
    if target.level is None:
        goal = "no target"
    else:
        levels = ", ".join(f"{each.level:g}" for each in comparison.targets)
        chosen = " (target chosen from the data)" if target.is_automatic else ""
        sign = ">=" if target.larger_is_better else "<="
        streak = f" in {target.in_a_row} evaluations in a row" if target.in_a_row > 1 else ""
        goal = f"target {target.selection_name} {sign} {levels}{streak}{chosen}"
    settings = list(dict.fromkeys(key for values in distinctions(groups).values() for key in values))
    differ = f"; groups differ in {', '.join(target.labels.get(key, key) for key in settings)}" if settings else ""
    return f"{prefix}{target.name}, {_MEAN} over seeds; {goal}{differ}"


def metric_text(value: Interval, target: Target) -> str:
    """Return a value of the target's metric as text: accuracies with four decimals, other metrics with four digits."""
    if "accuracy" in target.metric:
        return interval_text(value, 4)
    half = "" if math.isnan(value.half) else f" ± {value.half:.2g}"
    return f"{rounded(value.mean, '.4g')}{half}" if value.n else NONE


def _seconds(value: Interval) -> str:
    return interval_text(value, decimals_for(value.mean, 3))


def _count(value: Interval) -> str:
    return interval_text(value, 0 if math.isnan(value.half) else 1)  # the count of a single run is a whole number


def _megabytes(value: Interval) -> str:
    """Return a number of bytes as text in MB, with one decimal, or two digits if it is less than 0.1 MB."""
    mean = value.mean / MEGABYTE
    decimals = max(1, decimals_for(mean, 2)) if abs(mean) < 0.1 else 1
    return interval_text(value, decimals, MEGABYTE)


def _difference(value: Interval, unit: float = 1.0, decimals: int | None = None) -> str:
    """Return a mean difference with its sign and the number of pairs.

    Args:
        value: the difference.
        unit: the unit of the text, such as ``MEGABYTE`` for a difference in bytes.
        decimals: number of decimals; default: enough for three digits of the mean or the half-width, whichever is
            larger.
    """
    if not value.n:
        return NONE
    if decimals is None:
        half = 0.0 if math.isnan(value.half) else value.half
        decimals = decimals_for(max(abs(value.mean), half) / unit, 3)
    return f"{interval_text(value, decimals, unit, '+')} ({value.n})"


def interval_text(value: Interval, decimals: int, unit: float = 1.0, sign: str = "") -> str:
    """Return a mean and the half-width of its interval, as in ``12.3 ± 0.4``.

    Args:
        value: the mean and its interval.
        decimals: number of decimals.
        unit: the unit of the text, such as ``MEGABYTE`` for bytes.
        sign: ``+`` to write the sign of positive numbers, too.
    """
    if not value.n:
        return NONE
    half = "" if math.isnan(value.half) else f" ± {value.half / unit:.{decimals}f}"
    return rounded(value.mean / unit, f"{sign}.{decimals}f") + half
