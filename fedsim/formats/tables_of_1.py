"""Reads tables as fedsim 0.1.0 did, with its mistakes, to find the encodings of its runs."""

from __future__ import annotations

import gzip
import io
import re
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.tables.reading.folders import PREFERRED
from fedsim.data.tables.settings import MISSING


def earlier_frames(path: Path) -> list[pd.DataFrame]:
    """Read the rows for training, and those for testing if there are any."""
    parts = [[path]]
    if path.is_dir():
        found = (sorted(path.glob(f"{part}*")) for part in ("train", "test"))
        parts = [
            [each for each in files if each.name.lower().removesuffix(".gz").endswith(PREFERRED)] for files in found
        ]
    try:
        return [
            pd.concat([_read(each) for each in files], ignore_index=True)
            for files in parts
            if files or files is parts[0]
        ]
    except Exception as error:  # pandas raises many types of errors
        raise ConfigError(f"data.path={path}: cannot be read as in its run ({error_text(error)})") from None


def _read(path: Path) -> pd.DataFrame:
    if path.name.lower().removesuffix(".gz").endswith(".parquet"):
        return pd.read_parquet(path)
    content = path.read_bytes()
    text = (gzip.decompress(content) if path.suffix.lower() == ".gz" else content).decode("utf-8-sig")
    # Spreadsheets write a first line such as "sep=;", and separators in empty rows.
    text = re.sub(r"\Asep=.\r?\n|^[,;\t| ]+\r?\n", "", text, flags=re.M)
    header = text[: text.find("\n")]
    separator = max(",;\t|", key=header.count)
    # In countries with a decimal comma, values are separated by semicolons. Such files contain numbers such as 1,5.
    decimal_comma = separator == ";" and re.search(r"(^|;)-?\d+,\d+(;|$)", text[:100_000], re.M) is not None
    # By default, pandas before version 3 may read the last digit of a number incorrectly.
    exact: dict[str, Any] = {} if int(pd.__version__.partition(".")[0]) > 2 else {"float_precision": "round_trip"}
    frame = pd.read_csv(
        io.StringIO(text),
        sep=separator,
        decimal="," if decimal_comma else ".",
        skipinitialspace=True,
        keep_default_na=False,
        na_values=MISSING,
        **exact,
    )
    frame.columns = frame.columns.str.strip()
    for name in frame.columns:
        if frame.columns.is_unique and pd.api.types.infer_dtype(frame[name], skipna=True) == "string":
            frame[name] = frame[name].str.strip()
    # A column without a name is empty if rows end with a separator, and has row numbers if pandas has written the file.
    unnamed = [name for name in frame.columns if str(name).startswith("Unnamed: ")]
    useless = [each for each in unnamed if frame[each].isna().all() or np.array_equal(frame[each], frame.index)]
    useful: pd.DataFrame = frame.drop(columns=useless)
    return useful
