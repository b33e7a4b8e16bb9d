"""Reads the cells of a sheet in an Excel workbook."""

from __future__ import annotations

import contextlib
import re
import warnings
import zipfile
from collections.abc import Collection, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.data.limits import COPIES_OF_TEXT, check_fits
from fedsim.data.summary import listed, shown
from fedsim.data.tables.reading.layout import HEAD, Cells, Row, cells_of_rows, extent, first_data_row, names_in
from fedsim.data.tables.settings import FileFormat

MAXIMUM_ROWS = 2**20
"""Number of rows that a sheet of Excel can have."""


def read_sheet(where: str, path: Path, form: FileFormat, wanted: Collection[str]) -> Cells:
    """Read the sheet ``form.sheet``; by default the first with a column in ``wanted``, or else with any cell."""
    import openpyxl

    with zipfile.ZipFile(path) as archive:
        size = sum(each.file_size for each in archive.infolist())
    check_fits(where, f"{size / 1e9:.1f} GB of unpacked cells", COPIES_OF_TEXT * size)
    with warnings.catch_warnings(), path.open("rb") as file:
        warnings.simplefilter("ignore", UserWarning)  # about styles and extensions, which do not change values
        with contextlib.closing(openpyxl.load_workbook(file, read_only=True, data_only=True)) as book:
            heads = {each.title: list(islice(_rows(each), HEAD + int(form.header))) for each in book.worksheets}
            used = [name for name, head in heads.items() if any(map(extent, head))]
            visible = [name for name in used if book[name].sheet_state == "visible"] or used or list(heads)
            named = [name for name in visible if any(names_in(row, wanted) for row in heads[name][:20])]
            name = (named or visible)[0] if form.sheet is None else form.sheet
            if name not in heads:
                raise ConfigError(f"{where}: there is no sheet {shown(name)}, {suggest(name, map(shown, heads))}")
            head = heads[name]
            start = first_data_row(head, form, wanted)
            if start > len(head):
                raise ConfigError(f"{where}: has no row {start}, which data.header names")
            rows = chain(head[start:], islice(_rows(book[name]), len(head), None))
            columns = cells_of_rows(where, rows, head, start, start > 0)
    others = [each for each in used if each != name]
    notes = [f"read the sheet {shown(name)}; left out: {listed(others)} (data.sheet)"] if others else []
    return Cells(head[: max(0, start - 1)], head[start - 1] if start else None, columns, notes)


def _rows(sheet: Any) -> Iterator[Row]:
    sheet.reset_dimensions()  # the size that a file states may be wrong
    for number, row in enumerate(sheet.iter_rows()):
        if number == MAXIMUM_ROWS:
            raise ValueError(f"it has more than {MAXIMUM_ROWS:,} rows")
        yield [_text(each) for each in row]


def _text(cell: Any) -> str:
    """Return the value of a cell as a CSV file would have it, with all digits."""
    value = cell.value
    if type(value) is int and re.fullmatch("00+", cell.number_format or ""):  # an id that is shown as 007
        return str(value).zfill(len(cell.number_format))
    if type(value) is float and re.fullmatch(r"-?[1-9]\d?\d?\.\d\d\d", text := repr(value)):
        return text + "0"  # beside texts with decimal commas, 1.234 would be read as thousands
    return "" if value is None else str(value)
