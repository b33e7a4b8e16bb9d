"""Dates are read in their usual forms, and quotation marks swallow no rows."""

import csv
from datetime import datetime, timedelta

import pandas as pd
import pytest

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset
from fedsim.data.tables.reading.one_file import read_file

MOMENTS = [datetime(1970, 1, 2) + timedelta(days=400 * at, hours=at) for at in range(40)]


def loaded(cells, **settings):
    return Dataset.from_frame(pd.DataFrame({"x": cells, "label": [0, 1] * 20}), scaling="none", **settings)


@pytest.mark.parametrize(
    "form",
    ["%Y%m%d %H:%M", "%d%b%Y %H:%M", "%Y-%m-%d %H:%M UTC", "%c", "%a, %d %b %Y %H:%M +0000", "%m/%d/%y %I:%M %p"],
)
def test_a_date_is_its_days_since_1970(form):
    data = loaded([each.strftime(form) for each in MOMENTS])
    days = [(each - datetime(1970, 1, 1)) / timedelta(days=1) for each in MOMENTS]
    assert sorted([*data.train_x[:, 0].tolist(), *data.test_x[:, 0].tolist()]) == days


@pytest.mark.parametrize(
    "codes",
    [
        ("T1", "T2"),
        ("5-9", "10-14"),
        ("May", "June"),
        ("2018-19", "2019-20"),
        ("8140/3", "8500/2"),
        ("1/1000", "1/2000"),
    ],
)
def test_codes_that_pandas_takes_for_dates_are_categories(codes):
    assert loaded([*codes] * 20).train_x.unique().tolist() == [0, 1]


def test_the_time_of_the_rows_may_have_a_short_year():
    data = loaded([each.strftime("%d %b %y") for each in MOMENTS], time="x", categories=["x"])
    assert data.ties.times.tolist() == [(each - datetime(1970, 1, 1)).days for each in MOMENTS[:32]]


@pytest.mark.parametrize("cell", ["today", "2024", "5-9", "13/02/2024", "10:00", "2024-13-02"])
def test_another_text_among_dates_is_rejected(cell):
    with pytest.raises(ConfigError, match=f"'{cell}' in .* is none"):
        loaded([*(f"{each:%Y-%m-%d}" for each in MOMENTS[1:]), cell])


@pytest.mark.parametrize(
    ("separator", "end", "closed_at"),
    [
        (",", "\n", (30, 1)),
        (",", "\n", (4, 1)),
        (",", "\r", (5, 1)),
        (",", "\n", (30, 2)),
        (", ", "\n", (30, 1)),
        ("\t", "\r\n\r\n", (4, 1)),
        (" ", "\n", (30, 1)),
    ],
)
def test_stray_quotation_marks_are_rejected(separator, end, closed_at, tmp_path):
    rows = [["age", "note", "town", "label"], *([str(at), "none", "Bern", "1"] for at in range(40))]
    rows[3][1] = '"tall'
    rows[closed_at[0]][closed_at[1]] += '"'
    (tmp_path / "rows.csv").write_text(end.join(map(separator.join, rows)), newline="")
    with pytest.raises(ConfigError, match=r"row [47] opens a quotation mark that encloses"):
        read_file(tmp_path / "rows.csv", expected=["label"])


@pytest.mark.parametrize(
    "notes",
    [
        ["one\ntwo\n\nthree"],
        ["12 Main St, Apt 3\nSpringfield, IL"],
        ["it was 1,000\nnow 2,000", "one\ntwo"],
        ["1,2\n3,4"] * 40,
    ],
)
def test_a_quoted_cell_may_have_line_breaks(notes, tmp_path):
    notes = [*notes, *["none"] * 40][:40]
    with (tmp_path / "rows.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["age", "note", "label"], *([at, each, 1] for at, each in enumerate(notes))])
    assert read_file(tmp_path / "rows.csv", expected=["label"]).frame["note"].tolist() == notes
