"""Writes a report as Markdown, or as CSV for programs."""

from __future__ import annotations

import csv
import io
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from fedsim.core.checks import parse_scalar
from fedsim.core.errors import one_line
from fedsim.report.computed.comparison import Comparison, backhaul_of
from fedsim.report.computed.computation import COMPUTATION_FIELDS, computation_of, has_computation, relative_computation
from fedsim.report.computed.concurrency import WORK_FIELDS, work_of
from fedsim.report.computed.energy import ENERGY_FIELDS, energy_of, has_energy
from fedsim.report.computed.summaries import Summary
from fedsim.report.computed.targets import Target
from fedsim.report.wording.opening import Block
from fedsim.report.wording.tables import TextTable
from fedsim.runs.grouping.folds import seed_count
from fedsim.runs.grouping.groups import Interval
from fedsim.runs.reference import is_reference

FORMATS = ("rich", "markdown", "csv", "latex")

MARKUP = re.compile(r"\\(?=[^\w\s])|\\(?=_|$)|\||&(?=#?\w+;)|](?=[(\[])|(?<![^\W_])_|_(?![^\W_])")
"""Characters that Markdown would read as markup. An underscore within a word, as in ``buffer_size``, is none."""

PAIRED_MARKUP = "*`$~"
"""Characters that are markup if a text has two of them."""

FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r")
"""A spreadsheet reads a field that begins with one of these as a formula."""

TEXT_COLUMNS = (
    "group",
    "baseline",
    "metric",
    "best_selected_by",
    "target_judged_on",
    "weighting",
    "neighbours",
    "epsilon_caveat",
    "warnings",
    "computation_ratio_bound",
)

_RATIO_COLUMNS = ("computation_ratio", "computation_ratio_low", "computation_ratio_high", "computation_ratio_bound")


def as_markdown(tables: Sequence[Block], verdict: Sequence[str] = ()) -> str:
    """Return tables as Markdown with aligned columns, after a paragraph with the sentences of a ``verdict``."""
    texts = [markdown_line(" ".join(verdict)) + "\n"] if verdict else []
    for table in tables:
        if not isinstance(table, TextTable):
            texts.append(markdown_lists([table]).removesuffix("\n"))
            continue
        lines = markdown_rows([[markdown_text(text) for text in row] for row in [table.columns, *table.rows]])
        lines += ["\n" + markdown_line(note) for note in table.notes if note]
        if table.heading:
            lines = [markdown_line(table.heading), "", *lines]
        texts.append("\n".join(lines) + "\n")
    return "\n".join(texts)


def markdown_rows(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table, given its head and its rows as Markdown."""
    from tabulate import tabulate

    head, *body = rows
    return tabulate(body, head, "pipe", disable_numparse=True, colglobalalign="right", colalign=["left"]).split("\n")


def markdown_lists(paragraphs: Sequence[Sequence[str]]) -> str:
    """Return paragraphs as Markdown. In each, the lines after the first are a list."""
    blocks = []
    for first, *items in paragraphs:
        blocks += [markdown_line(first), "\n".join(f"- {markdown_line(each)}" for each in items)]
    return "".join(f"{each}\n\n" for each in blocks if each)


def markdown_text(text: str) -> str:
    """Return a text in which nothing is markup. Only what needs it is escaped, so that the source stays readable."""
    text = MARKUP.sub(r"\\\g<0>", one_line(text))
    for mark in PAIRED_MARKUP:
        if text.count(mark) > 1:
            text = text.replace(mark, f"\\{mark}")
    return re.sub("<(?!=)", "&lt;", text)


def markdown_line(text: str) -> str:
    """Return a text for a paragraph, whose first characters could make it a heading, a list or a quotation."""
    return re.sub(r"^(\d+(?=[.)]\s)|(?=[#>+*\[-]))", r"\1\\", markdown_text(text.lstrip()))


def as_csv(comparison: Comparison, for_spreadsheets: bool = True, warnings: Sequence[str] = ()) -> str:
    """Return the numbers of a report as CSV, in seconds and bytes, with a row for each target and group.

    Fields are empty for numbers that do not exist. With ``for_spreadsheets``, a text that would be read as a formula
    gets an apostrophe in front. If there are ``warnings``, each row has all of them in its last field.
    """
    work = {label: work_of(runs) for label, runs in comparison.groups.items()}
    energy = _energy_names(comparison)
    columns = _csv_columns(comparison, energy, work)
    if warnings:
        columns.append("warnings")
    stream = io.StringIO()
    writer = csv.DictWriter(stream, columns, lineterminator="\n")
    writer.writeheader()
    for target, summaries, differences in zip(
        comparison.targets, comparison.summaries, comparison.differences, strict=True
    ):
        for label, summary in summaries.items():
            row = _csv_row(comparison, label, target, summary)
            row |= _energy_and_backhaul_fields(comparison, label, target, energy)
            row |= _computation_fields(comparison, label, target)
            row |= {name: all_digits(value.mean) for name, value in work[label].items() if value.n}
            if label in comparison.baselines:
                row |= {"baseline": comparison.baselines[label], **_difference_fields(differences[label])}
            if warnings:
                row["warnings"] = " | ".join(map(one_line, warnings))
            if for_spreadsheets:
                row |= {name: inert(row[name]) for name in TEXT_COLUMNS if row.get(name)}
            writer.writerow(row)
    return stream.getvalue()


def _energy_names(comparison: Comparison) -> Sequence[str]:
    """Return those of ``ENERGY_FIELDS`` that a report has. The last one needs a baseline."""
    if not has_energy(comparison):
        return ()
    return ENERGY_FIELDS if comparison.baselines else ENERGY_FIELDS[:-1]


def _csv_columns(
    comparison: Comparison, energy: Sequence[str], work: Mapping[str, Mapping[str, Interval]]
) -> list[str]:
    """Return the columns that every report has, and those for which some group has a number."""
    columns = ["group", "seeds", "metric", "final", "final_half_width", "best", "best_half_width", "best_selected_by"]
    columns += ["target", "target_judged_on", "target_chosen_from_data", "reached"]
    columns += ["time", "time_half_width", "rounds", "rounds_half_width", "bytes", "bytes_half_width"]
    if comparison.worst:
        columns.append("final_worst_tenth")
    columns += ["weighting", "total_rounds", "total_server_steps", "total_updates"]
    if comparison.baselines:
        parts = ("difference", "difference_half_width", "pairs")
        columns += ["baseline", *(f"{name}_{part}" for name in Summary._fields for part in parts)]
    if comparison.guarantees:
        columns += ["epsilon", "delta", "neighbours", "epsilon_caveat"]
    if comparison.diverged:
        columns.append("diverged")
    backhaul = backhaul_of(comparison, next(iter(comparison.groups)), comparison.target)
    columns += [column for name in (*energy, *backhaul) for column in (name, f"{name}_half_width")]
    if any(each.n for means in work.values() for each in means.values()):
        columns += WORK_FIELDS
    if has_computation(comparison):
        columns += [column for name in COMPUTATION_FIELDS for column in (name, f"{name}_half_width")]
        if comparison.baselines:
            columns += _RATIO_COLUMNS
    return columns


def _csv_row(comparison: Comparison, label: str, target: Target, summary: Summary) -> dict[str, Any]:
    """Return the fields for one group and target by column, without the difference from a baseline."""
    total = comparison.totals[label]
    row = {
        "group": label,
        "seeds": seed_count(comparison.groups[label]),
        "metric": target.metric,
        "best_selected_by": target.selection_column,
        "weighting": total.weighting,
        "total_rounds": all_digits(total.rounds.mean),
        "total_server_steps": all_digits(total.server_steps.mean),
        "total_updates": all_digits(total.updates.mean),
    }
    for name, value in summary._asdict().items():
        row |= _fields(name, value)
    if target.level is not None:
        row |= {
            "target": target.level,
            "target_judged_on": target.selection_column,
            "target_chosen_from_data": str(target.is_automatic).lower(),
            "reached": "" if is_reference(comparison.groups[label][0]) else summary.time.n,
        }
    if label in comparison.worst:
        row["final_worst_tenth"] = all_digits(comparison.worst[label].mean)
    if guarantee := comparison.guarantees.get(label):
        row |= {"epsilon": all_digits(guarantee.epsilon), "delta": all_digits(guarantee.delta)}
        row |= {"neighbours": guarantee.neighbours, "epsilon_caveat": guarantee.caveat}
    if comparison.diverged:
        row["diverged"] = len(comparison.diverged.get(label, ()))
    return row


def _energy_and_backhaul_fields(
    comparison: Comparison, label: str, target: Target, energy: Sequence[str]
) -> dict[str, str]:
    of_energy = energy_of(comparison, label, target)
    fields: dict[str, str] = {}
    for name in energy:
        fields |= _fields(name, of_energy[name])
    for name, value in backhaul_of(comparison, label, target).items():
        fields |= _fields(name, value)
    return fields


def _computation_fields(comparison: Comparison, label: str, target: Target) -> dict[str, str]:
    fields: dict[str, str] = {}
    if has_computation(comparison):
        for name, value in computation_of(comparison, label, target).items():
            fields |= _fields(name, value)
        if (ratio := relative_computation(comparison, label, target)) is not None:
            fields |= zip(_RATIO_COLUMNS, (*map(all_digits, ratio[:3]), ratio.bound), strict=True)
    return fields


def _difference_fields(difference: Summary) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in difference._asdict().items():
        fields[f"{name}_difference"] = all_digits(value.mean)
        fields[f"{name}_difference_half_width"] = all_digits(value.half)
        fields[f"{name}_pairs"] = value.n
    return fields


def _fields(name: str, value: Interval) -> dict[str, str]:
    """Return a mean and its half-width by column. A cost is empty if no seed has reached the target."""
    return {name: all_digits(value.mean) if value.n else "", f"{name}_half_width": all_digits(value.half)}


def inert(text: str) -> str:
    """Return a text with an apostrophe in front if a spreadsheet would read it as a formula."""
    return f"'{text}" if text.lstrip(" ").startswith(FORMULA_STARTS) else text


def inert_value(text: str) -> str:
    """Return :func:`inert` of a setting's value, unless that is a number."""
    return inert(text) if isinstance(parse_scalar(text), str) else text


def all_digits(value: float) -> str:
    """Return a number with all its digits; empty for nan."""
    return "" if math.isnan(value) else repr(value)
