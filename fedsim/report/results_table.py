"""The usual table of a paper: methods in rows, settings in columns, and mean ± standard deviation over seeds."""

from __future__ import annotations

import csv
import io
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedsim.core.checks import check_choice, suggest
from fedsim.core.errors import ConfigError
from fedsim.core.outputs import check_outputs, output
from fedsim.plots.names import shown_label
from fedsim.report.formats import FORMATS, _inert, _inert_value, _markdown_line, _markdown_text, _raw, markdown_rows
from fedsim.report.latex import Cell, PaperTable, as_paper_latex
from fedsim.report.measures import OWN, _samples
from fedsim.report.overview import LAST_FIFTH
from fedsim.report.page import _html_tables
from fedsim.report.paper import _BOLD, Outcome, _capital, as_text_table
from fedsim.report.pivot import pivot
from fedsim.report.summaries import final_and_best
from fedsim.report.tables import NONE, rounded
from fedsim.report.terminal import print_verdict
from fedsim.runs.grouping.cases import study_name
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.grouping.groups import prefer_finished
from fedsim.runs.grouping.paired import Sample, Value
from fedsim.runs.grouping.ranking import Ranking

if TYPE_CHECKING:
    import pandas as pd

__all__: list[str] = []

VALUES = ("late", "final", "best")

STD_FILES = {"latex": "report_std.tex", "markdown": "report_std.md", "csv": "report_std.csv"}


class _Entry(NamedTuple):
    method: str
    column: str
    mean: float
    std: float
    seeds: int
    cell: Cell


@dataclass(frozen=True, repr=False)
class ResultsTable:
    """Mean ± sample standard deviation over seeds, as ``report.table()`` returns it. A notebook shows it."""

    _entries: Sequence[_Entry]
    _table: PaperTable
    _warnings: Sequence[str]
    _study: str

    @property
    def frame(self) -> pd.DataFrame:
        """The numbers, with accuracies in percent. ``frame["mean"]``, ``"std"`` and ``"seeds"`` are each a table."""
        import pandas as pd

        rows, numbers = pd.DataFrame(self._entries), ["mean", "std", "seeds"]
        columns = pd.MultiIndex.from_product(
            [numbers, self._table.columns[1:]], names=[None, self._table.setting or None]
        )
        wide = rows.pivot(index="method", columns="column", values=numbers)
        return wide.reindex(index=rows["method"].unique(), columns=columns)

    def text(self, format: str = "rich") -> str:
        """Return the table as ``rich`` for a terminal, ``markdown``, ``latex``, or ``csv`` with a row for each cell."""
        check_choice("format", format, FORMATS)
        table, stream = self._table, io.StringIO()
        if format == "latex":
            return as_paper_latex([table], self._warnings, self._study)
        if format == "markdown":
            cells = [list(map(Cell, table.columns)), *table.sections[""]]
            rows = [[("**{}**" if mark else "{}").format(_markdown_text(text)) for text, mark in row] for row in cells]
            caption = table.caption
            if table.setting:
                caption = f"Columns: {table.setting}. {caption}"
            notes = [caption, *(f"Warning: {line}" for line in self._warnings)]
            return "\n\n".join(["\n".join(markdown_rows(rows)), *map(_markdown_line, notes)]) + "\n"
        if format == "csv":
            writer = csv.writer(stream, lineterminator="\n")
            writer.writerow(["method", _inert(table.setting or "column"), "mean", "std", "seeds"])
            for method, column, mean, std, seeds, _ in self._entries:
                writer.writerow([_inert(method), _inert_value(column), _raw(mean), _raw(std), seeds])
        else:
            print_verdict((), as_text_table(table), stream, all_columns=True)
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
        table = as_text_table(self._table)
        parts = _html_tables([replace(table, heading="", notes=[table.heading])])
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
    value = _value_to_show(outcomes, value)
    by_title, setting, hidden = _columns(outcomes, columns)
    titles = _titles(list(by_title), setting, headings)
    entries = [
        each for title, of in zip(titles, by_title.values(), strict=True) for each in _entries(title, *of, value)
    ]
    counts = sorted({each.seeds for each in entries if each.seeds})
    rows = _rows(entries, titles, most_seeds=max(counts, default=0))
    caption = _caption(outcomes, value, counts)
    if any(each.cell.mark for each in entries):
        caption += f" {_BOLD} method."
    if hidden:
        caption += f" The cells also differ in {', '.join(hidden)}."
    if notice := notice_of(each.comparison.groups for each in outcomes):
        caption = f"{notice} {caption}"
    case = outcomes[0].case
    stated = setting.removesuffix(case.setting) + (case.setting_label or case.setting)
    table = PaperTable("std", caption, ["Method", *titles], {"": rows}, headings.get(setting, stated))
    return ResultsTable(entries, table, warnings, study_name(each.comparison.groups for each in outcomes))


def _value_to_show(outcomes: Sequence[Outcome], value: str | None) -> str:
    """Return one of ``VALUES``, given the user's choice."""
    if not any(each.metric_key == OWN for each in outcomes):
        return value or "late"
    if value not in (None, "final"):
        raise ConfigError(f"value={value}: sites that train alone are compared by their final models; leave it out")
    return "final"


def _columns(
    outcomes: Sequence[Outcome], keys: Sequence[str] | None
) -> tuple[dict[str, tuple[Outcome, Mapping[str, str]]], str, Sequence[str]]:
    """Return by title each column's outcome and the group in each of its rows; then the rest of a ``Pivot``."""
    first = outcomes[0]
    if not first.case.label:
        labels, setting, hidden = pivot(prefer_finished(first.comparison.groups), keys)
        name = first.with_unit(_capital(first.comparison.target.metric))
        return {title or name: (first, rows) for title, rows in labels.items()}, setting, hidden
    if keys is not None and not (keys and set(keys) <= {first.case.setting, first.case.scenario and "scenario"}):
        raise ConfigError(f"columns={','.join(keys)}: the study's scenarios and vary give the columns; leave it out")
    has_one_metric, found = len({each.metric_name for each in outcomes}) == 1, {}
    for each in outcomes:
        title = ", ".join(filter(None, (each.case.scenario, each.case.value)))
        rows = {label: label for label in prefer_finished(each.comparison.groups)}
        found[title if has_one_metric else f"{title} ({each.metric_name})"] = each, rows
    setting = first.case.setting
    if setting and first.case.scenario:
        setting = f"scenario, {setting}"
    return dict(found), setting, ()


def _titles(defaults: Sequence[str], setting: str, headings: Mapping[str, str]) -> list[str]:
    """Return the title of each column, with the user's ``headings`` in place of the defaults."""
    known = [*defaults, *filter(None, [setting])]
    if unknown := [name for name in headings if name not in known]:
        raise ConfigError(f"headings={unknown[0]}: no such column, {suggest(unknown[0], known)}")
    titles = [headings.get(title, title) for title in defaults]
    if len(set(titles)) < len(titles):
        raise ConfigError(f"headings={', '.join(titles)}: two columns have the same heading; give each its own")
    return titles


def _entries(title: str, outcome: Outcome, rows: Mapping[str, str], value: str) -> Iterator[_Entry]:
    comparison = outcome.comparison
    ranking = outcome.rankings.get(OWN) or outcome.rankings.get("final" if value == "best" else value)
    numbers = _numbers(outcome, ranking, list(rows.values()), value)
    means = {label: float(np.mean(each)) for label, each in numbers.items() if each}
    best = _best_labels(means, ranking, comparison.target.larger_is_better)
    for row, label in rows.items():
        mean, seeds = means.get(label, math.nan), len(numbers[label])
        std = float(np.std(numbers[label], ddof=1)) if seeds > 1 else math.nan
        cell = Cell(_cell_text(outcome, label, mean, std, seeds), "best" if label in best else "")
        yield _Entry(shown_label(row, comparison.groups[label]), title, mean, std, seeds, cell)


def _numbers(outcome: Outcome, ranking: Ranking | None, labels: Sequence[str], value: str) -> dict[str, list[float]]:
    """Return the number of each seed by label, in the unit of the table."""
    samples: Mapping[str, Sample] = ranking.samples if ranking else {}
    if value == "best":
        groups, target = {label: outcome.comparison.groups[label] for label in labels}, outcome.comparison.target
        samples = _samples(groups, lambda run: Value(final_and_best(run, target).get("best", math.nan)))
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


def _rows(entries: Sequence[_Entry], titles: Sequence[str], most_seeds: int) -> list[list[Cell]]:
    """Return a row for each method. A cell with fewer seeds than others has their number in parentheses."""
    cells = {}
    for method, title, _, _, seeds, cell in entries:
        if 0 < seeds < most_seeds:
            cell = cell._replace(text=f"{cell.text} ({seeds})")
        cells[method, title] = cell
    methods = dict.fromkeys(each.method for each in entries)
    return [[Cell(method), *(cells.get((method, title), Cell(NONE)) for title in titles)] for method in methods]


def _caption(outcomes: Sequence[Outcome], value: str, counts: Sequence[int]) -> str:
    names = " or ".join(dict.fromkeys(each.with_unit(each.metric_name) for each in outcomes))
    chosen_by = " or ".join(dict.fromkeys(each.comparison.target.selection_column for each in outcomes))
    when = {"late": f"averaged {LAST_FIFTH}", "final": "at the end of the run", "best": f"at the best {chosen_by}"}
    most = max(counts, default=0)
    over = {0: "no finite result", 1: "one seed"}.get(most, f"mean ± standard deviation over {most} seeds")
    if len(counts) > 1:
        over += ", or over the number in parentheses"
    caption = f"{_capital(names)}, {when[value]}: {over}."
    is_whole = all(prefer_finished(each.comparison.groups).keys() == each.comparison.groups.keys() for each in outcomes)
    if not is_whole:
        caption += " Unfinished runs are left out."
    return caption
