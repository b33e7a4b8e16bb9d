"""Keeps the table of an earlier ``--table`` from contradicting a new report in its folder."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from fedsim.core.disk.files import read_text
from fedsim.core.disk.outputs import is_output, output
from fedsim.core.errors import ConfigError
from fedsim.report.results_table import ARGUMENTS, STD_FILES, ResultsTable

OUTDATED = "Outdated: this table is older than the report in its folder. "


def renew_table(folder: Path, make_table: Callable[..., ResultsTable]) -> None:
    """Write the unedited files of a table again, or else mark them. ``make_table`` is ``table`` of the new report."""
    names = {format: name for format, name in STD_FILES.items() if is_output(folder, name)}
    table = _same_table(folder, make_table) if names else None
    for format, name in names.items():
        if table is not None:
            text = table.text(format)
        elif format == "csv":  # it has no place for a mark
            (folder / name).unlink()
            continue
        elif OUTDATED in (text := read_text(folder / name)):
            continue
        elif format == "latex":
            text = text.replace(r"\caption{", r"\caption{" + OUTDATED)
        else:
            text = f"{OUTDATED}\n\n{text}"
        with output(folder, name) as draft:
            draft.write_text(text, encoding="utf-8", newline="\n")


def older_table(folder: Path) -> str:
    """Return the end of a command's line of files, if the folder has a table that is marked as outdated."""
    name = STD_FILES["latex"]
    if is_output(folder, name) and OUTDATED in read_text(folder / name):
        return f"; add --table to update {name}"
    return ""


def _same_table(folder: Path, make_table: Callable[..., ResultsTable]) -> ResultsTable | None:
    """Return the new table with the earlier one's arguments; None if they are unknown, or no longer fit the runs."""
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError, ConfigError):  # the file may be damaged
        if stated := read_text(folder / STD_FILES["latex"]).partition(f"\n{ARGUMENTS}")[2]:
            return make_table(**json.loads(stated.partition("\n")[0]))
    return None
