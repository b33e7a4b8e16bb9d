"""Lays tables out for a terminal: at most 120 columns wide, with no number broken or cut off."""

from __future__ import annotations

import io
import re
import shutil
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import TextIO

from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.style import Style
from rich.table import Table
from rich.text import Text

from fedsim.core.errors import one_line
from fedsim.core.messages.terminal import terminal_width
from fedsim.report.wording.opening import OVERVIEW_WIDTH, VERDICT_LINES, Opening, verdict_lines
from fedsim.report.wording.overview import MISSED_PLACE, UNDECIDED_PLACE, UNTESTED_PLACE, column_key, interval_legend
from fedsim.report.wording.tables import TextTable

MAXIMUM_WIDTH = 120
"""Maximum length of a line, in a pipe as well as in a terminal."""


LONGEST_WORD = 28
"""Longer words of a label are broken."""

FRAME = 3
"""Number of characters between two columns."""


def print_rich(tables: Sequence[TextTable]) -> None:
    """Print tables to a terminal or a pipe."""
    terminal = sys.stdout.isatty()
    console = Console(file=sys.stdout, no_color=not terminal, highlight=False)
    console.width = min(console.width, MAXIMUM_WIDTH) if terminal else MAXIMUM_WIDTH
    _print(console, tables, box.SIMPLE_HEAD if terminal else box.ASCII2)


def as_text(tables: Sequence[TextTable]) -> str:
    """Return tables as :func:`print_rich` prints them to a pipe."""
    stream = io.StringIO()
    console = Console(file=stream, width=MAXIMUM_WIDTH, color_system=None, force_jupyter=False)
    _print(console, tables, box.ASCII2)
    return stream.getvalue()


def paragraphs_text(paragraphs: Sequence[Sequence[str]], bold: bool = False) -> str:
    """Return paragraphs with line breaks. The lines after the first are a list, whose heading may be ``bold``."""
    width = min(shutil.get_terminal_size().columns, OVERVIEW_WIDTH) if sys.stdout.isatty() else OVERVIEW_WIDTH
    lines: list[str] = []
    for paragraph in paragraphs:
        for number, line in enumerate(paragraph):
            first, others = ("- ", "  ") if number else ("", "")
            text = printable(one_line(line))
            parts = textwrap.wrap(text, width, initial_indent=first, subsequent_indent=others, break_on_hyphens=False)
            lines += map(Style(bold=True).render, parts) if bold and not number and paragraph[1:] else parts
        lines.append("")
    return "".join(f"{line}\n" for line in lines)


def print_opening(opening: Opening, file: TextIO) -> None:
    """Print the summary of a report. Each sentence of the verdict begins a line, if that takes no more than allowed."""
    above = list(opening.verdict)
    if sum(len(verdict_lines(each)) for each in above) > VERDICT_LINES:
        above = [" ".join(above)]
    if opening.limitations:
        above.append("")
    for block in opening.blocks:
        if isinstance(block, TextTable):
            print_verdict(above, block, file, all_columns=block.columns[0] != "group")
            above = []
        else:
            above += block


def print_verdict(verdict: Sequence[str], table: TextTable, file: TextIO, all_columns: bool = False) -> None:
    """Print the sentences of a verdict and one table without a frame. The table's heading follows it."""
    terminal = file.isatty()
    console = Console(file=file, color_system="auto" if terminal else None, highlight=False, force_jupyter=False)
    # A text that is collected here, as for print(report), is likely to go to standard output.
    console.width = min(terminal_width(file if terminal else None) or OVERVIEW_WIDTH, OVERVIEW_WIDTH)
    for sentence in verdict:
        console.print(Text(printable("\n".join(verdict_lines(sentence, console.width))), style="bold"))
    notes = list(filter(None, [table.heading, *table.notes]))
    if not all_columns:
        whole, table = table, _narrowed(table, console.width + 2)
        notes = [each.replace(interval_legend(whole.rows), interval_legend(table.rows), 1) for each in notes]
    _print(console, [replace(table, heading="", notes=["", *notes] if notes else [])], None)


def _narrowed(table: TextTable, width: int) -> TextTable:
    """Return a table whose less important columns make way, so that it stays in one piece. Files have all columns."""
    for name, interval in _dispensable(table.columns):
        if name not in table.columns:
            continue
        (_, widths), *further = fitted(table, width, 2)
        breaks_labels = widths[0] < max(cell_len(row[0]) for row in table.rows) <= LONGEST_WORD
        if not further and not (breaks_labels and (column_key(name) == "wins" or "±" in interval)):
            continue
        if interval:
            table = _without_interval(table, name, interval)
        else:
            table = _without_column(table, name)
    return table


def _dispensable(columns: Sequence[str]) -> list[tuple[str, str]]:
    """Return columns, the least important first, each with the pattern of its interval if it loses only that."""
    late = [name for name in columns[3:] if name.startswith("late ")]
    costs = [name for name in reversed(columns) if re.match(r"\w+ to -?\d", name)]
    wins, p = ([name for name in columns if column_key(name) == key] for key in ("wins", "p"))
    steps = [(wins, ""), (late, r" ± \S+"), (late, ""), (costs, r" \(\S+ to \S+\)"), (p, "")]
    return [(name, interval) for names, interval in steps for name in names]


def _without_interval(table: TextTable, name: str, pattern: str) -> TextTable:
    at = table.columns.index(name)
    return replace(table, rows=[[*row[:at], re.sub(pattern, "", row[at]), *row[at + 1 :]] for row in table.rows])


def _without_column(table: TextTable, name: str) -> TextTable:
    kept = [each != name for each in table.columns]
    rows = [list(compress(row, kept)) for row in table.rows]
    return replace(table, columns=list(compress(table.columns, kept)), rows=rows)


def _print(console: Console, tables: Sequence[TextTable], frame: box.Box | None) -> None:
    for whole in tables:
        console.print(Text(printable(whole.heading)))  # in a str, rich would read [brackets] as markup
        shown = replace(whole, rows=[[printable(text) for text in row] for row in whole.rows])
        room, gap = (console.width - 1, FRAME) if frame else (console.width + 2, 2)
        for each, widths in fitted(shown, room, gap):
            table = Table(box=frame, header_style="bold", pad_edge=frame is not None)
            for index, (name, width) in enumerate(zip(each.columns, widths, strict=True)):
                header = Text("\n".join(lines_of(printable(name), width)))
                table.add_column(header, justify="right" if index else "left", overflow="fold", width=width)
            for row in each.rows:
                table.add_row(*(Text("\n".join(lines_of(*each))) for each in zip(row, widths, strict=True)))
            console.print(table)
        for note in whole.notes:
            console.print(Text(printable(note)))


def fitted(table: TextTable, width: int, gap: int) -> list[tuple[TextTable, list[int]]]:
    """Return a table in as few pieces as fit into a width, each with the widths of its columns in characters.

    Names of columns and labels get line breaks first. If that is not enough, the columns are divided between several
    tables, which repeat the columns that identify a row.

    Args:
        table: the whole table.
        width: number of characters in a line.
        gap: number of characters that each column needs besides its text.
    """
    columns = list(zip(table.columns, *table.rows, strict=True))
    least = _least_widths(columns)
    result = []
    for piece in _pieces(table.columns, least, width, gap):
        widths = _widened([least[i] for i in piece], [columns[i] for i in piece], width - gap * len(piece))
        rows = [[row[i] for i in piece] for row in table.rows]
        result.append((replace(table, columns=[table.columns[i] for i in piece], rows=rows), widths))
    return result


def _least_widths(columns: Sequence[Sequence[str]]) -> list[int]:
    """Return the width of each column with a line break after every word. A column begins with its name."""
    words = [[*(word[:LONGEST_WORD] for word in _words(name)), *cells] for name, *cells in columns]
    least = [max(cell_len(word) for text in column for word in _words(text)) for column in words]
    return [min(each, LONGEST_WORD) if index == 0 else min(each, 2 * LONGEST_WORD) for index, each in enumerate(least)]


def _pieces(names: Sequence[str], least: Sequence[int], width: int, gap: int) -> list[list[int]]:
    """Return the numbers of the columns in each piece, given their names and least widths."""
    repeated = [0, *(index for index, name in enumerate(names) if name == "target")]
    pieces = [list(repeated)]
    for index, name in enumerate(names):
        if index not in repeated:
            # The columns from the time to the target onwards stay together if they can.
            coming = range(index, len(names) if name.startswith("time to target") else index + 1)
            if pieces[-1] != repeated and sum(least[each] + gap for each in (*pieces[-1], *coming)) > width:
                pieces.append(list(repeated))
            pieces[-1].append(index)
    return [sorted(piece) for piece in pieces]


def _widened(least: Sequence[int], columns: Sequence[Sequence[str]], total: int) -> list[int]:
    """Return widths after the room up to ``total`` has gone to the cells, and then to the names of the columns."""
    widths = list(least)
    for first_row in (1, 0):
        for index, column in enumerate(columns):
            room = max(0, total - sum(widths))
            wanted = max(map(cell_len, column[first_row:]), default=0)
            widths[index] += max(0, min(room, wanted - widths[index]))
    return widths


def _words(text: str) -> list[str]:
    """Return the pieces between which a line may break. Numbers with intervals, and [units], stay whole."""
    if text in (UNDECIDED_PLACE, MISSED_PLACE, UNTESTED_PLACE) or re.fullmatch(
        r"([*†+]?[<>~] )?\S+( (±|\+/-) \S+)?( \((\d+(/\d+)?|\S+ to \S+)\))?|\d+ of \d+|diverged \d+/\d+", text
    ):
        return [text]
    return re.findall(r"\[[^]]{,20}](?!\S)|[\d.]+ [a-z]{,12}(?:,|$)(?!\S)|\S+", text) or [""]


def lines_of(text: str, width: int) -> list[str]:
    """Return a text in lines of at most ``width`` characters, unless a word is longer."""
    if cell_len(text) <= width:
        return [text]
    first, *others = _words(text)
    lines = [first]
    for word in others:
        if cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines


def printable(text: str) -> str:
    """Return a text without control characters, and in ASCII if standard output cannot encode all characters."""
    text = "".join(each if each.isprintable() or each == "\n" else one_line(each) for each in text)
    try:
        text.encode(sys.stdout.encoding or "utf-8")
    except (UnicodeEncodeError, LookupError):
        return text.replace("±", "+/-").replace("†", "+").encode("ascii", "backslashreplace").decode("ascii")
    return text
