"""Writes traces (:mod:`fedsim.devices.trace_files`)."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError
from fedsim.devices.trace_files import DEVICES, PRESENCE, parse_trace, read_parquet


def write_trace(
    out: Path, columns: Mapping[str, NDArray[Any]], presence: Mapping[str, NDArray[Any]] | None, overwrite: bool = False
) -> None:
    """Write a trace to a folder. After an error, the folder is unchanged.

    Args:
        out: the folder, which is created.
        columns: the columns of ``devices.parquet``, ``[devices]`` each, without the column ``device``, which will be 0,
            1, 2 and so on.
        presence: the columns of ``presence.parquet``; None if there is no such file.
        overwrite: replace an existing trace.

    Raises:
        ConfigError: if ``out`` may not be written to, or the columns are not valid.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    check_out(out, overwrite)
    tables = {DEVICES: {"device": np.arange(len(next(iter(columns.values())))), **columns}}
    if presence is not None:
        tables[PRESENCE] = dict(presence)
    files = {}
    for name, table in tables.items():
        buffer = pa.BufferOutputStream()
        pq.write_table(pa.table(table), buffer)
        files[name] = buffer.getvalue().to_pybytes()
    # Raises ConfigError if the columns are not valid.
    parse_trace([read_parquet(f"--out={out}: {name}", [content]) for name, content in files.items()], "")
    try:
        _replace_folder(out, files)
    except OSError as error:
        raise ConfigError(f"--out={out}: cannot be written: {error.strerror}") from None


def _replace_folder(out: Path, files: Mapping[str, bytes]) -> None:
    """Write files to a new folder, and then rename it to ``out``. After an error, an existing ``out`` is unchanged."""
    out.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(tempfile.mkdtemp(prefix=f".{out.name}.", suffix=".draft", dir=out.parent))
    old = draft.with_suffix(".old")
    try:
        for name, content in files.items():
            (draft / name).write_bytes(content)
        draft.chmod(0o755)  # mkdtemp creates folders that only their owner can read
        if out.exists():
            os.replace(out, old)
        try:
            os.replace(draft, out)
        except BaseException:
            if old.exists():
                os.replace(old, out)
            raise
        shutil.rmtree(old, ignore_errors=True)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def check_out(out: Path, overwrite: bool) -> None:
    """Check that a trace can be written to the folder ``out``.

    Raises:
        ConfigError: if ``out`` exists, unless it is a trace and ``overwrite`` is True.
    """
    if not out.exists() and not out.is_symlink():
        return
    is_trace = out.is_dir() and all(each.name in (DEVICES, PRESENCE) and each.is_file() for each in out.iterdir())
    if out.is_symlink() or not is_trace:
        raise ConfigError(f"--out={out}: exists and is no trace; give a new folder")
    if not overwrite:
        raise ConfigError(f"--out={out}: exists; give a new folder, or add --overwrite")
