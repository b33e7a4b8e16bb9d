"""Writes a report for the terminal, as Markdown, or as CSV for programs."""

from __future__ import annotations

import csv
import io
import math
import sys
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from fedsim.core.errors import one_line
from fedsim.report.comparison import (
    Comparison,
    Summary,
    Target,
)
from fedsim.report.tables import TextTable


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
