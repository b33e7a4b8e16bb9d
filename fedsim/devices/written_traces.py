"""Converts traces in CSV or Excel files, as people write them, to the tables of :mod:`fedsim.devices.trace_files`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.spellings import spellings, warn_of_similar_names

if TYPE_CHECKING:
    import pyarrow as pa

    from fedsim.data.tables.table import Table

WATTS = ("train_watts", "idle_watts")
"""The columns that may have gaps."""


class Place(NamedTuple):
    """Names a table and its rows in error messages."""

    name: str
    rows: NDArray[np.int64] | None = None
    """The number that each row has in the file; None if it is the row's position."""
    names: tuple[str, ...] | None = None
    """The name of each row's device; None if the file has none."""

    def __str__(self) -> str:
        return self.name


def read_written_tables(
    places: Sequence[str], paths: Sequence[Path], optional: Collection[str]
) -> list[tuple[Place, pa.Table]]:
    """Return the tables with sorted rows, and with numbers in place of the devices' names.

    Args:
        places: the name of each file in error messages.
        paths: the file of the devices, and that of their presence if there is one.
        optional: the columns of numbers that the first file may have.

    Raises:
        ConfigError: if a file cannot be read, a number is missing, or a device is repeated or unknown.
    """
    import pandas as pd
    import pyarrow as pa

    from fedsim.data.tables.oddities import check_rows, check_total_of_devices
    from fedsim.data.tables.reading.one_file import read_file

    devices = read_file(paths[0], verbatim=["device"], where=places[0], expected=optional)
    check_total_of_devices(devices)
    check_rows(devices)
    found = [name for name in optional if devices.find(name)]
    columns = {name: _numbers(devices, name) for name in used_columns(places[0], found)}
    _warn_of_other_numbers(devices, optional)
    labels = None if devices.find("device") is None else tuple(map(str, devices.column("device")))
    place = Place(places[0], devices.frame.index.to_numpy(), labels)
    tables = [(place, pa.table({"device": range(len(devices)), **columns}))]
    if len(paths) == 1:
        return tables
    presence = read_file(paths[1], verbatim=["device"], where=places[1], expected=["online", "offline"])
    names, of_span = (pd.Index(each.frame[each.require("device")]) for each in (devices, presence))
    _reject_first(devices, names.duplicated(), "repeats an earlier device; give each one row")
    device = names.get_indexer(of_span.map(spellings(of_span.unique().tolist(), names.tolist())))
    if (device < 0).any():  # otherwise the warning about the table of the devices has the same names
        warn_of_similar_names(places[1], map(str, of_span.unique()))
    _reject_first(presence, device < 0, f"has a device that is not in {paths[0].name}")
    online, offline = _numbers(presence, "online"), _numbers(presence, "offline")
    order = np.lexsort((online, device))
    overlaps = np.zeros(len(order), dtype=np.bool_)
    overlaps[order[1:]] = (np.diff(device[order]) == 0) & (online[order[1:]] < offline[order[:-1]])
    _reject_first(presence, overlaps, "overlaps another span of its device; join them")
    spans = pa.table({"device": device[order], "online": online[order], "offline": offline[order]})
    return [*tables, (Place(places[1], presence.frame.index.to_numpy()[order]), spans)]


def used_columns(where: str, found: list[str]) -> list[str]:
    """Return the columns that are read, of those that a table has. Measured times are preferred to ``gflops``."""
    if "seconds_per_step" not in found or "gflops" not in found:
        return found
    warn_once(f"{where}: the column gflops is not used, because there is a column seconds_per_step")
    return [name for name in found if name != "gflops"]


def _warn_of_other_numbers(table: Table, known: Collection[str]) -> None:
    """Warn of columns of numbers that are not read, which may be misspelt."""
    from fedsim.data.summary import listed, shown

    read = {table.find(name) for name in ("device", "edge", *known)}
    others = [shown(name) for name, kind in table.frame.dtypes.items() if name not in read and kind.kind in "fiu"]
    if others:
        warn_once(f"{table.where}: columns that are not used: {listed(others)}; known are {', '.join(known)}")


def _numbers(table: Table, name: str) -> NDArray[np.float64]:
    import pyarrow as pa

    from fedsim.data.summary import shown
    from fedsim.data.tables.numbers import GAPS, is_number

    column = table.require(name)
    try:
        values = np.asarray(table.numbers(column), dtype=np.float64)
    except ConfigError:  # its remedies are settings of data, which a trace does not have
        texts, codes = table.texts(column)
        cells = [each.strip() for each in texts]
        wrong = ~is_number(pa.array(cells, pa.string())) & [each not in GAPS for each in cells]
        at = int(wrong.argmax()) if wrong.any() else next((at for at, each in enumerate(cells) if "," in each), 0)
        raise ConfigError(
            f"{table.where}: {table.place(codes == at)} has '{shown(cells[at])}' as {name}; write a plain number, "
            "such as 1500 or 0.8"
        ) from None
    if name not in WATTS:
        _reject_first(table, np.isnan(values), f"has no {name}; fill it in, or delete the row")
    return values


def _reject_first(table: Table, wrong: NDArray[np.bool_], what: str) -> None:
    if wrong.any():
        raise ConfigError(f"{table.where}: {table.place(int(wrong.argmax()))} {what}")
