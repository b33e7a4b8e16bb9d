"""Each file of a folder is read as its own site wrote it."""

from __future__ import annotations

from datetime import date
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, TableFile
from fedsim.data.files.table import encode_table

DAYS = [date(2024, 2, day) for day in (1, 2, 3, 13, 14, 15)]


def load(folder: Path, columns: list[list[Any]], **settings: Any) -> Dataset:
    """Read one file for each column of cells: a workbook for dates, and otherwise a text file."""
    for at, cells in enumerate(columns):
        frame = pd.DataFrame({"x": cells, "y": [row % 2 for row in range(len(cells))]})
        if isinstance(cells[0], date):
            frame.to_excel(folder / f"site{at}.xlsx", index=False)
        else:
            frame.to_csv(folder / f"site{at}.csv", sep="\t", index=False)
    return TableFile(str(folder), client="file", scaling="none", **settings).load()


def values(data: Dataset) -> list[float]:
    return sorted([*data.train_x[:, 0].tolist(), *data.test_x[:, 0].tolist()])


def written(form: str, days: list[date] = DAYS) -> list[Any]:
    return [each.strftime(form) for each in days] if form else days


@pytest.mark.parametrize("forms", [("%d.%m.%Y", ""), ("%m/%d/%Y", "%d/%m/%Y"), ("%m/%d/%y", "%d.%m.%y", "%Y-%m-%d")])
def test_each_file_has_its_own_format_of_dates(tmp_path: Path, forms: tuple[str, ...]) -> None:
    data = load(tmp_path, [written(each) for each in forms])
    assert values(data) == sorted((each - date(1970, 1, 1)).days for each in DAYS * len(forms))
    with pytest.raises(ConfigError, match="first or second"):
        encode_table(data.encoding, pd.DataFrame({"x": ["01/02/2024"]}))


def test_an_unclear_order_among_several_formats_needs_the_setting(tmp_path: Path) -> None:
    columns = [written("%d.%m.%Y"), written("%m/%d/%Y"), written("%d/%m/%Y", DAYS[:3])]
    with pytest.raises(ConfigError, match=r"'01/02/2024' in row 2 of site2\.csv.*data\.day_first"):
        load(tmp_path, columns)
    expected = sorted((each - date(1970, 1, 1)).days for each in DAYS * 2 + DAYS[:3])
    assert values(load(tmp_path, columns, day_first=True)) == expected


@pytest.mark.parametrize("point", ["1.25", "1.250"])
def test_each_file_has_its_own_decimal_mark_beside_a_word_for_gaps(tmp_path: Path, point: str) -> None:
    data = load(tmp_path, [["unknown", *["1,5"] * 5], [point] * 6], missing=["unknown"], fill="zero")
    assert values(data) == [0, *[1.25] * 6, *[1.5] * 5]


@pytest.mark.filterwarnings("error::pandas.errors.PerformanceWarning")
def test_files_with_many_columns_are_read_without_a_warning_of_pandas(tmp_path: Path) -> None:
    for site in range(2):
        columns = {f"x{at}": [at + site + row / 2 for row in range(6)] for at in range(132)}
        pd.DataFrame(columns | {"y": [0, 1] * 3}).to_csv(tmp_path / f"site{site}.csv", index=False)
    data = TableFile(str(tmp_path), client="file", scaling="none").load()
    assert data.train_x.shape[1] == 132
    assert values(data) == sorted(site + row / 2 for site in range(2) for row in range(6))
