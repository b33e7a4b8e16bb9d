"""The command ``fedsim report``: compares groups of runs in tables, figures and an HTML page.

The runs of a *group* differ only in their seed. A report shows how much time, how many rounds and how much traffic each
group needs to reach a *target*, such as an accuracy of 0.8.

:func:`main` is the command. :mod:`fedsim.report.comparison` computes the numbers. The rest of this module writes the
numbers as readable tables (:func:`text_tables`), as CSV for programs (:func:`as_csv`), and as a page (:func:`as_page`).
"""

from __future__ import annotations

import base64
import csv
import io
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from html import escape
from itertools import islice
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from fedsim import plots
from fedsim.core import __version__
from fedsim.core.checks import ConfigError, FedsimError, check_choice, one_line
from fedsim.core.files import check_outputs, output
from fedsim.plots.style import MEGABYTE, save
from fedsim.report.comparison import (
    Comparison,
    Summary,
    Target,
    check_level,
    choose_target,
    compare,
    find_baselines,
    unequal_conditions,
)
from fedsim.runs import Warn, print_warning
from fedsim.runs.groups import (
    Groups,
    Interval,
    as_groups,
    common_folder,
    configuration_differences,
    distinctions,
    prefer_evaluated,
    prefer_finished,
    strategy_name,
)

FORMATS = ("rich", "markdown", "csv")


def main(
    directories: Sequence[str],
    *,
    format: str = "rich",
    out: str | None = None,
    target: float | Sequence[float] | None = None,
    metric: str | None = None,
    baseline: str | None = None,
    html: bool = False,
    overwrite: bool = False,
    better: str | None = None,
) -> int:
    """Print tables of the runs in ``directories``, and write them to files together with a figure.

    Args:
        directories: run directories, or folders with runs.
        format: ``rich``, ``markdown`` or ``csv``.
        out: folder for the files; default: the folder that contains the runs. If there is no such folder, no files are
            written.
        target: level of the metric that groups should reach, or several levels; default: see :func:`choose_target`.
        metric: column to compare; default: see :func:`choose_target`.
        baseline: label of a group, or name of a strategy, from which differences are computed; default: none.
        html: whether to write ``report.html``, too, a page with all tables and figures.
        overwrite: also replace files that the user has written or changed. Reports of fedsim are always replaced.
        better: ``larger`` or ``smaller``, the better values of the metric; default: see :func:`choose_target`.

    Returns:
        The exit status 0.

    Raises:
        ConfigError: if an argument is wrong, there are no runs, or a file may not be replaced.
        FedsimError: if a file cannot be written.
    """
    check_choice("format", format, FORMATS)
    folder = common_folder(directories) if out is None else Path(out)
    if html and folder is None:
        raise ConfigError("html: the runs have no common folder; name a folder for the page with --out")
    if folder is not None:
        kinds = ["png", "pdf", "csv", "md", *(["html"] if html else [])]
        check_outputs(folder, [f"report.{kind}" for kind in kinds], overwrite)
    warnings: list[str] = []

    def warn(line: str) -> None:
        warnings.append(line)
        print_warning(line)

    groups = as_groups(directories, warn)
    complete = prefer_finished(groups)
    levels = target if isinstance(target, Sequence) else [] if target is None else [target]
    targets = _targets(complete, metric, levels, better, warn)
    for line in unequal_conditions(complete):
        warn(line)
    baselines = {} if baseline is None else find_baselines(complete, baseline, warn)
    comparison = compare(groups, targets, baselines)
    for label, by_seed in comparison.diverged.items():
        seeds = "; ".join(f"seed {seed}: {how}" for seed, how in by_seed.items())
        warn(f"group {label}: diverged ({seeds}); lower its learning rate, such as local.lr")
    tables = text_tables(comparison)
    texts = {"csv": as_csv(comparison), "md": as_markdown(tables)}
    if format == "rich":
        print_rich(tables)
    else:
        sys.stdout.write(printable(texts["csv" if format == "csv" else "md"]))
    if folder is None:
        message = "no figure: the runs have no common folder; name a folder with --out"
    else:
        figure = _overview(comparison, warn)
        save(figure, folder, "report.png")
        save(figure, folder, "report.pdf")
        message = f"figure: {folder / 'report.png'} (also report.pdf, report.csv, report.md)"
        if html:
            texts["html"] = as_page(comparison, tables, warnings, figure)
            message = f"page: {folder / 'report.html'}\n{message}"
        for kind, text in texts.items():
            with output(folder, f"report.{kind}") as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")
    # With the formats for other programs, standard output contains only the tables.
    print(printable(message), file=sys.stdout if format == "rich" else sys.stderr)
    return 0


def _targets(
    groups: Groups, metric: str | None, levels: Sequence[float], better: str | None, warn: Warn
) -> list[Target]:
    """Return a target for each level. Without levels, return the target that :func:`choose_target` chooses."""
    first = choose_target(groups, metric=metric, level=levels[0] if levels else None, better=better, warn=warn)
    return [first, *(replace(first, level=check_level(groups, first.metric, level)) for level in levels[1:])]


def _overview(comparison: Comparison, warn: Warn) -> Figure:
    """Return the figure of the report: the metric against time and traffic, with lines at the targets."""
    target = comparison.target
    levels = [each.level for each in comparison.targets if each.level is not None]
    groups = prefer_evaluated(comparison.groups, warn, target.metric)
    groups = {f"{label} (diverged)" if label in comparison.diverged else label: runs for label, runs in groups.items()}
    return plots.overview(groups, target.metric, targets=levels, target_metric=target.selection_column)


def parse_levels(texts: Sequence[str] | None) -> list[float] | None:
    """Convert the values of the option ``--target``, such as ``["0.6", "0.7"]`` or ``["0.6,0.7"]``, to numbers.

    Raises:
        ConfigError: if a value is not a number.
    """
    levels: list[float] = []
    for word in ",".join(texts).split(",") if texts else ():
        try:
            levels.append(float(word))
        except ValueError:
            raise ConfigError(f"target={word}: must be a number, or several with commas between them") from None
    return list(dict.fromkeys(levels)) or None


# ---- tables of texts -----------------------------------------------------------------------------

NONE = "-"
"""Text for a number that does not exist."""


@dataclass(frozen=True)
class TextTable:
    """A table of texts. The first column is aligned to the left, and the others to the right."""

    heading: str
    columns: list[str]
    rows: list[list[str]]
    notes: Sequence[str] = ()
    """Lines below the table."""


def text_tables(comparison: Comparison) -> list[TextTable]:
    """Return the tables of a report: results, totals of whole runs, and, with a baseline, differences from it."""
    differences = [_difference_table(comparison)] if comparison.baselines else []
    tables = [*_result_tables(comparison), _totals_table(comparison), *differences]
    return [_with_caveats(tables[0], comparison), *tables[1:]]


def _with_caveats(table: TextTable, comparison: Comparison) -> TextTable:
    """Return a table of groups with the columns ``epsilon`` and ``diverged``, if any group has such a value."""
    epsilons = {
        label: f"{each.epsilon:.4g}{'*' if each.caveat else ''}" for label, each in comparison.guarantees.items()
    }
    diverged = {label: f"{len(seeds)}/{len(comparison.groups[label])}" for label, seeds in comparison.diverged.items()}
    added = {name: texts for name, texts in (("epsilon", epsilons), ("diverged", diverged)) if texts}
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
    columns = ["group", "seeds", f"final {target.metric}", target.best_name]
    rows = [
        [label, str(len(groups[label])), _metric(summary.final, target), _metric(summary.best, target)]
        for label, summary in comparison.summaries[0].items()
    ]
    if comparison.worst:
        columns.append("final worst tenth")
        for row, label in zip(rows, groups, strict=True):
            row.append(_metric(comparison.worst[label], target) if label in comparison.worst else NONE)
    effort_columns = [*_effort_columns(comparison), "reached"]
    if len(comparison.targets) > 1:
        caption = "to each target, over the seeds that reached it"
        effort_rows = [
            [label, f"{each.level:g}", *_effort(summaries[label], len(runs))]
            for label, runs in groups.items()
            for each, summaries in zip(comparison.targets, comparison.summaries, strict=True)
        ]
        efforts = [TextTable(caption, ["group", "target", *effort_columns], effort_rows)]
    else:
        efforts = []
        if target.level is not None:
            columns += effort_columns
            for row, (label, runs) in zip(rows, groups.items(), strict=True):
                row += _effort(comparison.summaries[0][label], len(runs))
    return [TextTable(heading(comparison), columns, rows), *efforts]


def _effort_columns(comparison: Comparison) -> list[str]:
    return [f"time to target [{comparison.time_unit}]", "rounds to target", "traffic to target [MB]"]


def _effort(summary: Summary, seeds: int) -> list[str]:
    """Return time, rounds and traffic until a group reached the target, and how many of its seeds did so."""
    reached = f"{summary.time.n}/{seeds}"
    return [_seconds(summary.time), _count(summary.rounds), _megabytes(summary.bytes), reached]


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
            ", ".join(f"{mean:g} {outcome}" for outcome, mean in total.outcomes.items()) or NONE,
            total.weighting or NONE,
        ]
        for label, total in comparison.totals.items()
    ]
    caption = "whole runs, mean ± half-width of the 95 % t-interval over seeds"
    return TextTable(caption, [*columns, "weighting"], rows)


def _difference_table(comparison: Comparison) -> TextTable:
    """Return the table of differences from the baseline, with a row for each group and target."""
    target, has_several = comparison.target, len(comparison.targets) > 1
    columns = ["group", "baseline", *(["target"] if has_several else []), f"final {target.metric}", target.best_name]
    if target.level is not None:
        columns += _effort_columns(comparison)
    decimals = 4 if "accuracy" in target.metric else None
    rows = []
    for label, baseline in comparison.baselines.items():
        for each, differences in zip(comparison.targets, comparison.differences, strict=True):
            final, best, time, rounds, traffic = differences[label]
            row = [label, baseline, *([f"{each.level:g}"] if has_several else [])]
            row += [_difference(final, decimals=decimals), _difference(best, decimals=decimals)]
            if target.level is not None:
                row += [_difference(time), _difference(rounds), _difference(traffic, MEGABYTE)]
            rows.append(row)
    caption = "difference from the baseline, paired by seed: mean ± half-width of the 95 % t-interval (pairs)"
    return TextTable(caption, columns, rows)


def heading(comparison: Comparison) -> str:
    """Return one line with the metric, the meaning of the numbers, the target, and the settings that differ."""
    groups, target = comparison.groups, comparison.target
    strategies = {strategy_name(run) for runs in groups.values() for run in runs}
    strategy = strategies.pop() if len(strategies) == 1 else ""  # labels only name strategies that differ
    prefix = f"{strategy}: " if strategy and list(groups) != [strategy] else ""
    if target.level is None:
        goal = "no target"
    else:
        levels = ", ".join(f"{each.level:g}" for each in comparison.targets)
        chosen = " (target chosen from the data)" if target.is_automatic else ""
        sign = ">=" if target.larger_is_better else "<="
        goal = f"target {target.selection_column} {sign} {levels}{chosen}"
    settings = list(dict.fromkeys(key for values in distinctions(groups).values() for key in values))
    differ = f"; groups differ in {', '.join(settings)}" if settings else ""
    return f"{prefix}{target.metric}, mean ± half-width of the 95 % t-interval over seeds; {goal}{differ}"


# ---- numbers as texts ----------------------------------------------------------------------------


def _metric(value: Interval, target: Target) -> str:
    """Return a value of the target's metric as text: accuracies with four decimals, other metrics with four digits."""
    if "accuracy" in target.metric:
        return _interval(value, 4)
    half = "" if math.isnan(value.half) else f" ± {value.half:.2g}"
    return f"{value.mean:.4g}{half}" if value.n else NONE


def _seconds(value: Interval) -> str:
    return _interval(value, _decimals(value.mean, 3))


def _count(value: Interval) -> str:
    return _interval(value, 0 if math.isnan(value.half) else 1)  # the count of a single run is a whole number


def _megabytes(value: Interval) -> str:
    """Return a number of bytes as text in MB, with one decimal, or two digits if it is less than 0.1 MB."""
    mean = value.mean / MEGABYTE
    decimals = max(1, _decimals(mean, 2)) if abs(mean) < 0.1 else 1
    return _interval(value, decimals, MEGABYTE)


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
        decimals = _decimals(max(abs(value.mean), half) / unit, 3)
    return f"{_interval(value, decimals, unit, '+')} ({value.n})"


def _interval(value: Interval, decimals: int, unit: float = 1.0, sign: str = "") -> str:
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
    return f"{value.mean / unit:{sign}.{decimals}f}{half}"


def _decimals(value: float, significant: int) -> int:
    """Return the number of decimals that ``value`` needs to be shown with this number of significant digits."""
    if not math.isfinite(value) or value == 0:
        return 0
    return min(9, max(0, significant - 1 - math.floor(math.log10(abs(value)))))


# ---- formats of tables ---------------------------------------------------------------------------


def as_markdown(tables: Sequence[TextTable]) -> str:
    """Return tables as Markdown with aligned columns."""
    texts = []
    for table in tables:
        rows = [[text.replace("|", r"\|").replace("<", "&lt;") for text in row] for row in [table.columns, *table.rows]]
        first_width, *widths = (max(3, *map(len, column)) for column in zip(*rows, strict=True))
        aligned = [
            [first.ljust(first_width), *(text.rjust(width) for text, width in zip(others, widths, strict=True))]
            for first, *others in rows
        ]
        # The line below the names of the columns. Its colons tell Markdown how the columns are aligned.
        aligned.insert(1, [":" + "-" * (first_width - 1), *("-" * (width - 1) + ":" for width in widths)])
        lines = [f"| {' | '.join(row)} |" for row in aligned]
        lines += ["\n" + note.replace("<", "&lt;") for note in table.notes]
        texts.append("\n".join([table.heading, "", *lines]) + "\n")
    return "\n".join(texts)


def as_csv(comparison: Comparison) -> str:
    """Return the numbers of a report as CSV, in seconds and bytes, with a row for each target and group.

    Fields are empty for numbers that do not exist.
    """
    columns = ["group", "seeds", "metric", "final", "final_half_width", "best", "best_half_width", "best_selected_by"]
    columns += ["target", "target_judged_on", "target_chosen_from_data", "reached"]
    columns += ["time", "time_half_width", "rounds", "rounds_half_width", "bytes", "bytes_half_width"]
    columns += [*(["final_worst_tenth"] if comparison.worst else []), "weighting"]
    columns += ["total_rounds", "total_server_steps", "total_updates"]
    if comparison.baselines:
        parts = ("difference", "difference_half_width", "pairs")
        columns += ["baseline", *(f"{name}_{part}" for name in Summary._fields for part in parts)]
    if comparison.guarantees:
        columns += ["epsilon", "delta", "neighbours", "epsilon_caveat"]
    if comparison.diverged:
        columns.append("diverged")
    stream = io.StringIO()
    writer = csv.DictWriter(stream, columns, lineterminator="\n")
    writer.writeheader()
    for target, summaries, differences in zip(
        comparison.targets, comparison.summaries, comparison.differences, strict=True
    ):
        for label, summary in summaries.items():
            row = _csv_row(comparison, label, target, summary)
            if label in comparison.baselines:
                row["baseline"] = comparison.baselines[label]
                for name, value in differences[label]._asdict().items():
                    row[f"{name}_difference"] = _raw(value.mean)
                    row[f"{name}_difference_half_width"] = _raw(value.half)
                    row[f"{name}_pairs"] = value.n
            writer.writerow(row)
    return stream.getvalue()


def _csv_row(comparison: Comparison, label: str, target: Target, summary: Summary) -> dict[str, Any]:
    """Return the fields for one group and target by column, without the difference from a baseline."""
    total = comparison.totals[label]
    row = {
        "group": label,
        "seeds": len(comparison.groups[label]),
        "metric": target.metric,
        "best_selected_by": target.selection_column,
        "weighting": total.weighting,
        "total_rounds": _raw(total.rounds.mean),
        "total_server_steps": _raw(total.server_steps.mean),
        "total_updates": _raw(total.updates.mean),
    }
    for name, value in summary._asdict().items():
        row |= {name: _raw(value.mean), f"{name}_half_width": _raw(value.half)}
    if target.level is not None:
        row |= {
            "target": target.level,
            "target_judged_on": target.selection_column,
            "target_chosen_from_data": str(target.is_automatic).lower(),
            "reached": summary.time.n,
        }
    if label in comparison.worst:
        row["final_worst_tenth"] = _raw(comparison.worst[label].mean)
    if guarantee := comparison.guarantees.get(label):
        row |= {"epsilon": _raw(guarantee.epsilon), "delta": _raw(guarantee.delta)}
        row |= {"neighbours": guarantee.neighbours, "epsilon_caveat": guarantee.caveat}
    if comparison.diverged:
        row["diverged"] = len(comparison.diverged.get(label, ()))
    return row


def _raw(value: float) -> str:
    """Return a number with all its digits; empty for nan."""
    return "" if math.isnan(value) else repr(value)


def print_rich(tables: Sequence[TextTable]) -> None:
    """Print tables to a terminal, or to a pipe in their full width."""
    terminal = sys.stdout.isatty()
    # Without a width, rich wraps lines at 80 characters if the output is a pipe.
    console = Console(file=sys.stdout, width=None if terminal else 10_000, no_color=not terminal, highlight=False)
    for each in tables:
        table = Table(box=box.SIMPLE_HEAD if terminal else box.ASCII2, header_style="bold")
        longest_label = max(len(row[0]) for row in each.rows)
        table.add_column(Text(each.columns[0]), overflow="fold", min_width=min(longest_label, 24))
        for name in each.columns[1:]:
            table.add_column(Text(name), justify="right", overflow="fold")
        for row in each.rows:
            table.add_row(*(Text(printable(text)) for text in row))  # in a str, rich would read [brackets] as markup
        console.print(Text(printable(each.heading)), soft_wrap=True)
        console.print(table)
        for note in each.notes:
            console.print(Text(printable(note)), soft_wrap=True)


def printable(text: str) -> str:
    """Return a text without control characters, and in ASCII if standard output cannot encode all characters."""
    text = "".join(each if each.isprintable() or each == "\n" else one_line(each) for each in text)
    try:
        text.encode(sys.stdout.encoding or "utf-8")
    except (UnicodeEncodeError, LookupError):
        return text.replace("±", "+/-").encode("ascii", "backslashreplace").decode("ascii")
    return text


# ---- the HTML page -------------------------------------------------------------------------------

MAXIMUM_PANELS = 9
"""Maximum number of groups in figures with one panel per group."""

STYLE = """
:root { color-scheme: light; }
body { font: 15px/1.5 system-ui, sans-serif; color: #1b1f24; background: #fff; max-width: 62rem; margin: 2rem auto;
  padding: 0 1.2rem; }
h1 { font-size: 1.5rem; margin-bottom: .2rem; } h2 { font-size: 1.1rem; margin: 2.2rem 0 .4rem; }
p, li { max-width: 50rem; } .quiet { color: #5a6370; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; font-size: .87rem; font-variant-numeric: tabular-nums; margin: .5rem 0; }
caption { text-align: left; color: #5a6370; padding-bottom: .4rem; }
th, td { padding: .28rem .8rem .28rem 0; text-align: right; vertical-align: top; white-space: nowrap; }
th:first-child, td:first-child { text-align: left; }
thead th { border-bottom: 1.5px solid #1b1f24; font-weight: 600; white-space: normal; vertical-align: bottom; }
tbody tr + tr td { border-top: 1px solid #e4e7eb; }
.left th, .left td { text-align: left; }
.warnings { border-left: 4px solid #d55e00; background: #fdf3ec; padding: .5rem 1rem .5rem 1.8rem; margin: .8rem 0; }
figure { margin: 1.4rem 0; } figure img { max-width: 100%; width: 44rem; height: auto; }
figcaption { color: #5a6370; font-size: .9rem; }
code { font-size: .85em; }
"""


def as_page(comparison: Comparison, tables: Sequence[TextTable], warnings: Sequence[str], overview: Figure) -> str:
    """Return the HTML page of a report, a single file with all figures.

    Args:
        comparison: the numbers of the report.
        tables: the tables of the report.
        warnings: lines about groups and runs.
        overview: the figure of the report. The page also has all other figures for which the runs have data.
    """
    groups = comparison.groups
    runs = sum(map(len, groups.values()))
    count = f"{runs} run{'s' if runs > 1 else ''} in {len(groups)} group{'s' if len(groups) > 1 else ''}"
    title = " · ".join(groups) if len(groups) <= 4 else f"{len(groups)} groups"  # labels can be long
    body = [f"<h1>{escape(title)}</h1>", f'<p class="quiet">{count}; fedsim {escape(__version__)}</p>']
    if warnings:
        items = "".join(f"<li>{escape(line)}</li>" for line in warnings)
        body += ["<h2>Warnings</h2>", f'<ul class="warnings">{items}</ul>']
    body.append("<h2>Results</h2>")
    for table in tables:
        body.append(_html_table(table.columns, table.rows, table.heading))
        body += [f'<p class="quiet">{escape(note)}</p>' for note in table.notes]
    body += ["<h2>Figures</h2>", _html_figure(overview, f"{comparison.target.metric}, mean and 95 % band over seeds")]
    body += _other_figures(comparison)
    body += ["<h2>Settings that differ between groups</h2>", _settings_table(groups)]
    body += ["<h2>Runs</h2>", _runs_table(groups)]
    head = f'<meta charset="utf-8"><title>fedsim report: {escape(title)}</title><style>{STYLE}</style>'
    viewport = '<meta name="viewport" content="width=device-width, initial-scale=1">'
    inner = "\n".join(body)
    return f'<!DOCTYPE html>\n<html lang="en">\n<head>{head}{viewport}</head>\n<body>\n{inner}\n</body>\n</html>\n'


def _other_figures(comparison: Comparison) -> list[str]:
    """Return all figures of ``fedsim plot`` in HTML, except for those in the overview and those without data."""
    groups, figures = comparison.groups, []
    for name, kind in plots.FIGURES.items():
        if name in ("time", "bytes"):  # part of the overview
            continue
        shown = dict(islice(groups.items(), MAXIMUM_PANELS)) if kind.one_group else groups
        metric = comparison.target.metric if name in ("rounds", "updates") else None
        try:
            figure = plots.draw(name, shown, metric=metric, width=5.5)
        except FedsimError:  # the runs have no data for this figure, such as peers or classes
            continue
        remark = f" (the first {MAXIMUM_PANELS} groups)" if len(shown) < len(groups) else ""
        figures.append(_html_figure(figure, f"{name}: {kind.about}{remark}"))
    return figures


def _settings_table(groups: Groups) -> str:
    rows = [[key, *values] for key, values in configuration_differences(groups).items()]
    if not rows:
        return "<p>There is one group, whose runs differ only in their seed.</p>"
    return _html_table(["setting", *groups], rows, "the runs of a group differ only in their seed", left=True)


def _runs_table(groups: Groups) -> str:
    rows = []
    for label, runs in groups.items():
        for run in runs:
            hashes = [str(run.manifest.get(f"{each}_sha256", "-"))[:12] for each in ("model", "events", "code")]
            rows.append([str(run.path), label, str(run.seed), *hashes, str(run.manifest.get("wall_seconds", "-"))])
    columns = ["run", "group", "seed", "model", "events", "code", "wall [s]"]
    return _html_table(columns, rows, "the first twelve digits of hashes", left=True)


def _html_figure(figure: Figure, caption: str) -> str:
    """Return a figure in HTML, with the content of the picture in its address."""
    stream = io.BytesIO()
    figure.savefig(stream, format="png", dpi=200)
    picture = base64.b64encode(stream.getvalue()).decode("ascii")
    text = escape(caption)
    return f'<figure><img alt="{text}" src="data:image/png;base64,{picture}"><figcaption>{text}</figcaption></figure>'


def _html_table(columns: Sequence[str], rows: Sequence[Sequence[str]], caption: str, left: bool = False) -> str:
    """Return a table in HTML. With ``left``, all columns are aligned to the left, and otherwise only the first one."""
    head = "".join(f"<th>{escape(name)}</th>" for name in columns)
    body = "".join(f"<tr>{''.join(f'<td>{escape(text)}</td>' for text in row)}</tr>" for row in rows)
    alignment = ' class="left"' if left else ""
    inner = f"<caption>{escape(caption)}</caption><thead><tr>{head}</tr></thead><tbody>{body}</tbody>"
    return f'<div class="wide"><table{alignment}>{inner}</table></div>'
