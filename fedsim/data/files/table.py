"""Data from a table file."""

from __future__ import annotations

import gzip
import io
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.checks import check_choice, check_path
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.dataset import SCALINGS, Dataset
from fedsim.data.files.reading import unreadable
from fedsim.data.texts import text_dataset

if TYPE_CHECKING:
    import pandas as pd


class TableFile:
    """A table with one row per example, in a CSV or parquet file.

    A column of texts becomes one 0/1 feature for each of its values. The values of a CSV file may be separated by
    commas, semicolons, tabs or vertical bars. Row numbers that pandas has written are not used as a feature.

    Args:
        path: a file whose name ends in ``.csv``, ``.tsv``, ``.txt`` (also with ``.gz``) or ``.parquet``; or a folder
            with files whose names begin with ``train`` and ``test``. If there is no test file, a fifth of each class is
            for testing.
        label: column that the model learns to predict, or a list of columns; None for the column ``label``, ``labels``,
            ``target`` or ``y``.
        client: column with the natural client of each example, for ``partition=natural``; None if there is none.
        features: columns with the inputs of the model; None for all other columns.
        scaling: ``features`` standardises each feature, which most tables need; ``images`` only rows of pixels, ``all``
            all values together, ``none`` nothing: see :meth:`fedsim.Dataset.from_arrays`.
        shape: shape of one example, such as ``[28, 28]``, if the features are pixels; None keeps the rows.
        text: column with texts, or two columns with pairs of texts, for ``model=huggingface``. They are the only
            inputs. With ``problem.targets=sequence`` the model learns to continue them, and needs no label.

    Raises:
        ConfigError: if there is no such file; from :meth:`load` if the file cannot be read or lacks a column.
    """

    def __init__(
        self,
        path: str | None = None,
        label: list[str] | str | None = None,
        client: str | None = None,
        features: list[str] | None = None,
        scaling: str = "images",
        shape: list[int] | None = None,
        text: list[str] | str | None = None,
    ) -> None:
        if path is None:
            raise ConfigError("path=null: give a CSV or parquet file, or a folder with train.csv and test.csv, say")
        self.path = str(check_path("path", path))
        if not Path(self.path).exists():
            raise ConfigError(f"path={self.path}: no such file")
        self.label, self.client, self.features = label, client, features
        self.scaling = check_choice("scaling", scaling, SCALINGS)
        self.shape, self.text = shape, text
        if text is not None:
            if isinstance(text, (list, tuple)) and len(text) not in (1, 2):
                raise ConfigError(f"text={text}: must be one column, or two for pairs of texts")
            unused = {"features": features, "shape": shape, "scaling": None if scaling == "images" else scaling}
            for key, value in unused.items():
                if value is not None:
                    raise ConfigError(f"{key}={value}: has no effect with data.text")

    def load(self, targets: str = "classes") -> Dataset:
        """Read the table. ``targets`` is the kind of the labels, see :meth:`fedsim.Dataset.from_arrays`."""
        import pandas as pd

        path = Path(self.path)
        train_files, test_files = [path], []
        if path.is_dir():
            train_files, test_files = (
                sorted(each for each in path.glob(f"{part}*") if _table_kind(each)) for part in ("train", "test")
            )
            if not train_files:
                raise ConfigError(f"data.path={path}: there is no table in it whose name begins with train")
        train, *test = (
            pd.concat([read_table(each) for each in files], ignore_index=True)
            for files in (train_files, test_files)
            if files
        )
        if self.text is not None:
            return text_dataset([train, *test], self.text, self.label, self.client, targets, f"data.path={path}")
        return Dataset.from_frame(
            train,
            self.label,
            *test,
            client=self.client,
            features=self.features,
            targets=targets,
            shape=self.shape,
            scaling=self.scaling,
            name=f"data.path={path}",
        )


MISSING = ["", "#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "n/a", "nan", "null"]
"""Missing values in a CSV file. For pandas, ``None`` is one, too, but it is more often a class or a category."""


def _table_kind(path: Path) -> str:
    """``parquet`` or ``csv``, according to the end of the file's name; empty for files that are no tables."""
    name = path.name.lower().removesuffix(".gz")
    if name.endswith((".csv", ".tsv", ".txt")):
        return "csv"
    return "parquet" if name.endswith(".parquet") else ""


def read_table(path: Path) -> pd.DataFrame:
    """Read the table in a CSV or parquet file.

    Raises:
        ConfigError: if the file cannot be read, or has no rows.
    """
    import pandas as pd

    kind = _table_kind(path)
    if not kind:
        raise ConfigError(f"data.path={path}: must end in .csv, .tsv, .txt or .parquet")
    try:
        frame = pd.read_parquet(path) if kind == "parquet" else _read_csv(path)
    except Exception as error:  # pandas raises many types of errors
        raise unreadable(path, f"a {kind} table", error_text(error)) from None
    if not len(frame):
        raise ConfigError(f"data.path={path}: has no rows")
    return frame


def _read_csv(path: Path) -> pd.DataFrame:
    import pandas as pd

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
