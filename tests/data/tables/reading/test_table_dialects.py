"""One table, written in many dialects, gives one data set."""

from __future__ import annotations

import csv
import gzip
import io
import random
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pandas as pd
import pytest

from fedsim.data import Dataset, TableFile
from fedsim.data.hashing import content_sha256
from fedsim.data.preprocessing.arrays import fixed_split

NAMES = ["Größe, cm", "visit count", "day", "colour", "site", "kind"]
COLOURS = ["blue", 'bright "red"', "café; noir", "two\nlines"]
SETTINGS: dict[str, Any] = {"label": "kind", "client": "site", "fill": "median", "scaling": "none"}


def random_rows(rng: random.Random) -> list[list[Any]]:
    rows = [
        [
            round(rng.uniform(-3000, 3000), 2),
            rng.randrange(5000),
            date(2024, 1, 13) + timedelta(at and rng.randrange(700)),
            COLOURS[at % 4],
            ["007", "7", "NA", "1.10", "1.1"][at % 5],
            ["11_1", "1_11"][at % 2],
        ]
        for at in range(rng.randrange(20, 40))
    ]
    rows[rng.randrange(len(rows))][0] = None
    return rows


def expected(rows: list[list[Any]]) -> Dataset:
    """The data set, computed without any reader of tables."""
    y = np.arange(len(rows)) % 2
    median = np.median([rows[at][0] for at in fixed_split(y)[0] if rows[at][0] is not None])
    x = [
        [median if size is None else size, visits, (day - date(1970, 1, 1)).days, *(colour == each for each in COLOURS)]
        for size, visits, day, colour, *_ in rows
    ]
    return Dataset.from_arrays(np.array(x, dtype=float), y, clients=np.arange(len(rows)) % 5)


def with_layout(rng: random.Random, rows: list[list[Any]]) -> list[list[Any]]:
    """Add the header in some spelling, and by chance row numbers, empty rows and a title."""
    spell = rng.choice([str, str.upper, str.title, " {} ".format])
    lines: list[list[Any]] = [[spell(each) for each in NAMES], *rows]
    if rng.random() < 0.4:
        numbers = rng.sample(range(100), len(rows))
        lines = [[at, *row] for at, row in zip([rng.choice(["", "index", "ID"]), *numbers], lines, strict=True)]
    for _ in range(rng.randrange(3)):
        lines.insert(rng.randrange(len(lines) + 1), rng.choice([[], [""] * len(max(lines, key=len))]))
    return rng.choice([[], [["Visits, by site"]], [["Exported", "today"], []]]) + lines


def write_text(rng: random.Random, rows: list[list[Any]], folder: Path) -> Path:
    separator, gap = rng.choice(",;\t|"), rng.choice(["", "NA", "?", "#N/A"])
    marks, grouping = str.maketrans(".,", rng.choice([".,", ",.", ", ", ".'"])), rng.choice(["", ","])
    day = rng.choice(["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d %b %Y", "%Y-%m-%d 00:00:00"])
    cells = [
        [
            gap if a is None else format(a, grouping).translate(marks),
            format(b, grouping).translate(marks),
            f"{c:{day}}",
            *rest,
        ]
        for a, b, c, *rest in rows
    ]
    text, end = io.StringIO(newline=""), [""] * rng.randrange(2)
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(text, delimiter=separator, quoting=quoting, lineterminator=rng.choice(["\n", "\r\n"]))  # type: ignore[arg-type]
    writer.writerows(row + end for row in with_layout(rng, cells))
    declared = rng.choice(["", "", f"sep={separator}\r\n"])
    content = (declared + text.getvalue()).encode(rng.choice(["utf-8", "utf-8-sig", "cp1252", "utf-16", "utf-32"]))
    path = folder / rng.choice(["rows.csv", "rows.tsv", "ROWS.TXT", "rows.csv.gz"])
    path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return path


@pytest.mark.parametrize("seed", range(8))
def test_every_dialect_gives_the_same_data(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    rows = random_rows(rng)
    right = content_sha256(expected(rows))
    for _ in range(12):
        path = write_text(rng, rows, tmp_path)
        data = TableFile(str(path), **SETTINGS).load()
        assert content_sha256(data) == right, path.read_bytes()[:300]
        assert (data.label_names, data.client_names) == (("11_1", "1_11"), ("007", "7", "NA", "1.10", "1.1"))
    book = openpyxl.Workbook()
    book.active.append(["About these data"])  # type: ignore[union-attr]
    sheet = book.create_sheet("rows")
    for row in with_layout(rng, rows):
        sheet.append(row)
    book.save(tmp_path / "rows.xlsx")
    frame = pd.DataFrame(rows, columns=NAMES)
    frame.to_parquet(tmp_path / "rows.parquet")
    for name in ("rows.xlsx", "rows.parquet"):
        assert content_sha256(TableFile(str(tmp_path / name), **SETTINGS).load()) == right, name
    for each in (
        frame,
        frame.astype({"day": "datetime64[ns]", "colour": "category"}),
        frame.convert_dtypes(dtype_backend=("pyarrow", "numpy_nullable")[seed % 2]),
    ):
        assert content_sha256(Dataset.from_frame(each, **SETTINGS)) == right
