"""The usual table of a paper: methods in rows, settings in columns, and mean ± standard deviation over seeds."""

from __future__ import annotations

import csv
import io
import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedsim.core.checks import check_choice, suggest
from fedsim.core.disk.outputs import check_outputs, output
from fedsim.core.errors import ConfigError
from fedsim.plots.names import method_label, with_graph_name
from fedsim.plots.style import MEGABYTE
from fedsim.report.computed.measures import COSTS, OWN, WORDS, finite_samples, run_values
from fedsim.report.computed.outcome import Outcome, capitalized
from fedsim.report.computed.pivot import Heading, pivot
from fedsim.report.wording.late_texts import end_of_budget
from fedsim.report.wording.opening import counted_warnings, warning_notes
from fedsim.report.wording.overview import MISSES
from fedsim.report.wording.paper import BOLD_KEY, as_text_table, cost_name, cost_title
from fedsim.report.wording.tables import Cell, PaperTable, TextTable
from fedsim.report.writing.formats import (
    FORMATS,
    all_digits,
    inert,
    inert_value,
    markdown_line,
    markdown_rows,
    markdown_text,
)
from fedsim.report.writing.latex import as_paper_latex
from fedsim.report.writing.page import html_tables
from fedsim.report.writing.terminal import print_verdict
from fedsim.runs.grouping.cases import study_name, value_name
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.grouping.groups import Groups, prefer_finished, without_references
from fedsim.runs.grouping.paired import Sample
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import NONE, decimals_for, rounded
from fedsim.runs.meanings import readable_name

if TYPE_CHECKING:
    import pandas as pd

VALUES = ("late", "final", "best", *COSTS)

STD_FILES = {"latex": "report_std.tex", "markdown": "report_std.md", "csv": "report_std.csv"}

ARGUMENTS = "% Arguments of report.table: "
"""Begins the line of the LaTeX code from which a later report makes the same table."""


class _Entry(NamedTuple):
    method: str
    column: str
    mean: float
    std: float
    seeds: int
    cell: Cell
    reached: int | None = None
    """For a cost, the number of seeds that have reached the target."""


class _Column(NamedTuple):
    title: str
    """Its name in the frame and in CSV."""
    heading: Heading
    outcome: Outcome
    rows: Mapping[str, str]
    """The label of the group in each row."""


@dataclass(frozen=True, repr=False)
class ResultsTable:
    """Mean ± sample standard deviation over seeds, as ``report.table()`` returns it. A notebook shows it."""

    _entries: Sequence[_Entry]
    _table: PaperTable
    _warnings: Sequence[str]
    _study: str
    _paper: PaperTable | None = None
    """The table with headings in two levels."""
    _arguments: str = "{}"
    """Those of ``report.table``, as JSON."""

    @property
    def _numbers(self) -> list[str]:
        if all(each.reached is None for each in self._entries):
            return ["mean", "std", "seeds"]
        return ["mean", "std", "seeds", "reached"]

    @property
    def _text_table(self) -> TextTable:
        return as_text_table(self._table)

    @property
    def frame(self) -> pd.DataFrame:
        """The numbers, with accuracies in percent. ``frame["mean"]``, ``"std"`` and ``"seeds"`` are each a table.

        A cost also has ``"reached"``. Where this is less than ``"seeds"``, the mean is a lower bound.
        """
        import pandas as pd

        rows, numbers = pd.DataFrame(self._entries), self._numbers
        columns = pd.MultiIndex.from_product(
            [numbers, list(rows["column"].unique())], names=[None, self._table.setting or None]
        )
        wide = rows.pivot(index="method", columns="column", values=numbers)
        return wide.reindex(index=rows["method"].unique(), columns=columns)

    def text(self, format: str = "rich") -> str:
        """Return the table as ``rich`` for a terminal, ``markdown``, ``latex``, or ``csv`` with a row for each cell."""
        check_choice("format", format, FORMATS)
        table, stream = self._table, io.StringIO()
        if format == "latex":
            first, rest = as_paper_latex([self._paper or table], self._warnings, self._study).split("\n", 1)
            return f"{first}\n{ARGUMENTS}{self._arguments}\n{rest}"
        if format == "markdown":
            cells = [list(map(Cell, table.columns)), *table.sections[""]]
            rows = [[("**{}**" if mark else "{}").format(markdown_text(text)) for text, mark in row] for row in cells]
            caption = table.caption
            if table.setting:
                caption = f"Columns: {table.setting}. {caption}"
            notes = [caption, *warning_notes(counted_warnings(self._warnings))]
            return "\n\n".join(["\n".join(markdown_rows(rows)), *map(markdown_line, notes)]) + "\n"
        if format == "csv":
            writer = csv.writer(stream, lineterminator="\n")
            writer.writerow(["method", inert(table.setting or "column"), *self._numbers])
            for method, column, mean, std, seeds, _, reached in self._entries:
                numbers = [all_digits(mean), all_digits(std), seeds, reached][: len(self._numbers)]
                writer.writerow([inert(method), inert_value(column), *numbers])
        else:
            print_verdict((), self._text_table, stream, all_columns=True)
        return stream.getvalue().lstrip("\n")

    def write(self, folder: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        """Write ``report_std.tex``, ``.md`` and ``.csv``. ``overwrite`` also replaces files that you have changed."""
        check_outputs(Path(folder), list(STD_FILES.values()), overwrite)
        for format, name in STD_FILES.items():
            with output(Path(folder), name) as draft:
                draft.write_text(self.text(format), encoding="utf-8", newline="\n")

    def __repr__(self) -> str:
        return self.text().rstrip()

    def _repr_html_(self) -> str:
        table = self._text_table
        parts = html_tables([replace(table, heading="", notes=[table.heading])])
        return f'<div class="tex2jax_ignore mathjax_ignore">{"".join(parts)}</div>'


def results_table(
    outcomes: Sequence[Outcome],
    columns: Sequence[str] | None,
    value: str | None,
    headings: Mapping[str, str],
    warnings: Sequence[str],
) -> ResultsTable:
    """Return the table of a report; see :meth:`~fedsim.report.Report.table`."""
    if value is not None:
        check_choice("value", value, VALUES)
    if not (outcomes := [each for each in outcomes if each.comparison.target.metric != "round"]):
        raise ConfigError("table: the runs have no metric; run them with eval_every=1")
    arguments = json.dumps({"columns": columns, "value": value, "headings": headings}, default=list)
    value = _value_to_show(outcomes, value)
    found, setting, hidden = _columns(outcomes, columns, value)
    case = outcomes[0].case
    labels = {**outcomes[0].comparison.target.labels, case.setting: case.setting_name}
    found = _renamed(found, setting, headings)
    entries = [each for column in found for each in _entries(column, value)]
    counts = sorted({each.seeds for each in entries if each.seeds})
    rows = _rows(entries, found, most_seeds=max(counts, default=0))
    caption = _caption(outcomes, value, counts) + _legend(entries)
    if hidden:
        caption += f" The cells also differ in {', '.join(labels.get(key, key) for key in hidden)}."
    if notice := notice_of(each.comparison.groups for each in outcomes):
        caption = f"{notice} {caption}"
    name = f"std-{WORDS[value].word}" if value in COSTS else "std"
    table, paper = _with_headings(PaperTable(name, caption, [], {"": rows}, setting), found, {**labels, **headings})
    study = study_name(each.comparison.groups for each in outcomes)
    return ResultsTable(entries, table, warnings, study, paper, arguments)


def _with_headings(
    table: PaperTable, columns: Sequence[_Column], texts: Mapping[str, str]
) -> tuple[PaperTable, PaperTable]:
    """Return a table with headings in one level and in two, given the user's ``texts`` for settings."""
    columns = list(map(_with_value_name, columns))
    above, values, (key, *_) = zip(*(each.heading for each in columns), strict=True)
    name = texts.get(key, key)
    titles = [each.title if each.heading.upper else each.heading.lower for each in columns]
    setting = texts.get(table.setting, table.setting.replace(key, name))
    if not any(above):
        name = setting
    elif table.setting:
        name = texts.get(table.setting, name)
    flat = table._replace(
        columns=["Method", *(each.replace(f"{key}=", f"{name}=") for each in titles)], setting=setting
    )
    return flat, table._replace(columns=["Method", *values], setting=name, above=dict(enumerate(above, 1)))


def _with_value_name(column: _Column) -> _Column:
    _, value, setting = column.heading
    name = value_name(setting, value, column.outcome.case.labels)
    if name == value:
        return column
    return column._replace(title=column.title.removesuffix(value) + name, heading=column.heading._replace(lower=name))


def _value_to_show(outcomes: Sequence[Outcome], value: str | None) -> str:
    """Return one of ``VALUES``, given the user's choice."""
    if value in COSTS:
        if all(each.comparison.target.level is None for each in outcomes):
            raise ConfigError(f"value={value}: needs a target; give one, such as --target 0.7")
        if not any(value in each.rankings for each in outcomes):
            raise ConfigError(f"value={value}: the runs do not count their {WORDS[value].word}; choose another value")
        return value
    if not any(each.metric_key == OWN for each in outcomes):
        return value or "late"
    if value not in (None, "final"):
        raise ConfigError(f"value={value}: sites that train alone are compared by their final models; leave it out")
    return "final"


def _columns(
    outcomes: Sequence[Outcome], keys: Sequence[str] | None, value: str
) -> tuple[list[_Column], str, Sequence[str]]:
    """Return the columns, their settings, and the settings that vary but are not shown."""
    first = outcomes[0]
    if not first.case.label:
        labels, setting, hidden, headings = pivot(_groups(first, value), keys)
        found = [_Column(title, headings[title], first, rows) for title, rows in labels.items()]
        return [each if each.title else _named_by_value(each, value) for each in found], setting, hidden
    if keys is not None and not (keys and set(keys) <= {first.case.setting, first.case.scenario and "scenario"}):
        raise ConfigError(f"columns={','.join(keys)}: the study's scenarios and vary give the columns; leave it out")
    has_one_metric, found = len({each.metric_name for each in outcomes}) == 1, []
    setting = first.case.setting
    for each in outcomes:
        upper, lower = each.headings
        lower = each.case.value or lower  # CSV and the argument headings have the value, not its label
        if not has_one_metric:
            lower += f" ({each.metric_name})"
        rows = {label: label for label in _groups(each, value)}
        found.append(_Column(", ".join(filter(None, (upper, lower))), Heading(upper, lower, setting), each, rows))
    if setting and first.case.scenario:
        setting = f"scenario, {setting}"
    return found, setting, ()


def _groups(outcome: Outcome, value: str) -> Groups:
    groups = prefer_finished(outcome.comparison.groups)
    return without_references(groups) if value in COSTS else groups


def _named_by_value(column: _Column, value: str) -> _Column:
    outcome = column.outcome
    title = outcome.with_unit(capitalized(outcome.comparison.target.metric))
    shown = outcome.with_unit(outcome.capital(outcome.short_name))
    if value in COSTS:
        title = shown = cost_name(value)
    return column._replace(title=title, heading=Heading("", shown))


def _renamed(columns: Sequence[_Column], setting: str, headings: Mapping[str, str]) -> list[_Column]:
    """Return the columns with the user's ``headings`` in place of their titles, or of one of their two levels."""
    known = dict.fromkeys(text for each in columns for text in (each.title, *each.heading, setting) if text)
    if unknown := [name for name in headings if name not in known]:
        raise ConfigError(f"headings={unknown[0]}: no such column, {suggest(unknown[0], list(known))}")
    renamed = []
    for each in columns:
        upper, lower = (headings.get(text, text) for text in each.heading[:2])
        if each.title in headings:
            upper, lower = "", headings[each.title]
        if headings.keys() & {each.title, *each.heading[:2]}:
            title = ", ".join(filter(None, (upper, lower)))
            each = each._replace(title=title, heading=Heading(upper, lower, each.heading.setting))
        renamed.append(each)
    if len(set(titles := [each.title for each in renamed])) < len(titles):
        raise ConfigError(f"headings={', '.join(titles)}: two columns have the same heading; give each its own")
    return renamed


def _entries(column: _Column, value: str) -> Iterator[_Entry]:
    return _cost_entries(column, value) if value in COSTS else _metric_entries(column, value)


def _cost_entries(column: _Column, cost: str) -> Iterator[_Entry]:
    """Yield the costs to the target. With a miss, a mean is a lower bound, which has no deviation and is never best."""
    ranking = column.outcome.rankings.get(cost, Ranking({}))
    unit = MEGABYTE if ranking.unit == "bytes" else 1
    samples = {label: ranking.samples.get(label, {}).values() for label in column.rows.values()}
    means = {label: float(np.mean([each.value for each in own])) / unit for label, own in samples.items() if own}
    best, form = _best_labels(means, ranking, False), f".{max(1, decimals_for(min(means.values(), default=0), 2))}f"
    for row, label in column.rows.items():
        mean, std, seeds = means.get(label, math.nan), math.nan, len(samples[label])
        reached = sum(not each.missed for each in samples[label])
        cell = Cell(rounded(mean, form) if seeds else NONE, "best" if label in best else "")
        if reached < seeds:
            cell = Cell(f"> {cell.text} ({reached}/{seeds})")
        elif seeds > 1:
            std = float(np.std([each.value for each in samples[label]], ddof=1)) / unit
            cell = cell._replace(text=f"{cell.text} ± {std:{form}}")
        method = method_label(row, column.outcome.comparison.groups[label])
        yield _Entry(method, column.title, mean, std, seeds, cell, reached)


def _metric_entries(column: _Column, value: str) -> Iterator[_Entry]:
    title, _, outcome, rows = column
    comparison = outcome.comparison
    ranking = outcome.rankings.get(OWN) or outcome.rankings.get("final" if value == "best" else value)
    numbers = _numbers(outcome, ranking, list(rows.values()), value)
    means = {label: float(np.mean(each)) for label, each in numbers.items() if each}
    best = _best_labels(means, ranking, comparison.target.larger_is_better)
    for row, label in rows.items():
        mean, seeds = means.get(label, math.nan), len(numbers[label])
        std = float(np.std(numbers[label], ddof=1)) if seeds > 1 else math.nan
        cell = Cell(_cell_text(outcome, label, mean, std, seeds), "best" if label in best else "")
        yield _Entry(method_label(row, comparison.groups[label]), title, mean, std, seeds, cell)


def _numbers(outcome: Outcome, ranking: Ranking | None, labels: Sequence[str], value: str) -> dict[str, list[float]]:
    """Return the number of each seed by label, in the unit of the table."""
    samples: Mapping[str, Sample] = ranking.samples if ranking else {}
    if value == "best":
        groups, target = {label: outcome.comparison.groups[label] for label in labels}, outcome.comparison.target
        samples = finite_samples(run_values(groups, target, value))
    scale = 100 if outcome.in_per_cent else 1
    return {label: [scale * each.value for each in samples.get(label, {}).values()] for label in labels}


def _best_labels(means: Mapping[str, float], ranking: Ranking | None, larger_is_better: bool) -> list[str]:
    """Return the groups with the best mean among those that compete; none unless there are several of these."""
    rivals = {label: mean for label, mean in means.items() if ranking and label not in ranking.outsiders}
    if len(rivals) < 2:
        return []
    best = max(rivals.values()) if larger_is_better else min(rivals.values())
    return [label for label, mean in rivals.items() if math.isclose(mean, best, rel_tol=1e-12)]


def _cell_text(outcome: Outcome, label: str, mean: float, std: float, seeds: int) -> str:
    if outcome.in_per_cent:
        form = ".1f"
    else:
        form = ".3f" if 0.1 <= abs(mean) < 1e3 else ".3g"
    text = rounded(mean, form) if seeds else NONE
    if seeds > 1:
        text += f" ± {std:{form}}"
    if label in outcome.comparison.diverged:
        return f"{text} (diverged)" if seeds and outcome.in_per_cent else "diverged"
    return text


def _rows(entries: Sequence[_Entry], columns: Sequence[_Column], most_seeds: int) -> list[Sequence[Cell]]:
    """Return a row for each method. A cell with fewer seeds than others has their number in parentheses."""
    cells = {}
    for method, title, _, _, seeds, cell, reached in entries:
        if 0 < seeds < most_seeds and reached in (None, seeds):
            cell = cell._replace(text=f"{cell.text} ({seeds})")
        cells[method, title] = cell
    rows: list[Sequence[Cell]] = []
    for method in dict.fromkeys(each.method for each in entries):
        rows.append([Cell(with_graph_name(method)), *(cells.get((method, each.title), Cell(NONE)) for each in columns)])
    return rows


def _legend(entries: Sequence[_Entry]) -> str:
    text = ""
    if any(each.reached not in (None, each.seeds) for each in entries):
        text += f" {MISSES}."
    if any(each.cell.mark for each in entries):
        text += f" {BOLD_KEY} method."
    return text


def _subject(outcomes: Sequence[Outcome], value: str) -> str:
    if value in COSTS:
        return cost_title([each for each in outcomes if value in each.rankings], value)
    names = " or ".join(dict.fromkeys(each.with_unit(each.metric_name) for each in outcomes))
    targets = [each.comparison.target for each in outcomes]
    chosen_by = " or ".join(dict.fromkeys(readable_name(each.selection_column, each.labels) for each in targets))
    late = f"averaged {end_of_budget(each.comparison for each in outcomes)}"
    when = {"late": late, "final": "at the end of the run", "best": f"at the best {chosen_by}"}
    return f"{outcomes[0].capital(names)}, {when[value]}"


def _caption(outcomes: Sequence[Outcome], value: str, counts: Sequence[int]) -> str:
    most = max(counts, default=0)
    over = {0: "no finite result", 1: "one seed"}.get(most, f"mean ± standard deviation over {most} seeds")
    if len(counts) > 1:
        over += ", or over the number in parentheses"
    caption = f"{_subject(outcomes, value)}: {over}."
    is_whole = all(prefer_finished(each.comparison.groups).keys() == each.comparison.groups.keys() for each in outcomes)
    if not is_whole:
        caption += " Unfinished runs are left out."
    return caption
