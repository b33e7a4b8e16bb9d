"""Tables: what is left out, reported or rejected, the fitted columns, and runs of the earlier release."""

from __future__ import annotations

import gzip
import json
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from support.own_data import leaf

from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, Leaf, TableFile, limits
from fedsim.data.files.table import encode_table, read_texts
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.tables.reading import charsets
from fedsim.data.tables.reading.one_file import read_file


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def table(header: str, row: Callable[[int], Any], count: int = 30, name: str = "rows.csv", end: str = "") -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("\n".join([header, *(str(row(at)) for at in range(count)), end]))
    return name


def cells(cell: Callable[[int], Any], end: str = "") -> str:
    """A table with the column a beside a label and a column b."""
    return table("a,b,label", lambda at: f"{cell(at)},{at % 7},{at % 2}", end=end)


def labels(label: Callable[[int], Any], count: int = 30) -> str:
    return table("a,label", lambda at: f"{at % 7},{label(at)}", count)


@pytest.mark.parametrize(
    ("header", "number"),
    [
        (",a,label", lambda at: at * 7 % 31),
        ("a,label", lambda at: f'"{at + 1}"'),  # R writes no name
        ("Unnamed: 0,a,label", lambda at: at % 15),  # two frames were joined
        ("Id,a,label", lambda at: 1000 + 3 * at),
        ("rownames,a,label", lambda at: f"car {at}"),
    ],
)
def test_row_numbers_are_no_feature(header: str, number: Callable[[int], Any]) -> None:
    data = TableFile(table(header, lambda at: f"{number(at)},0.5,{at // 15}"), scaling="none").load()
    assert data.train_x.unique().tolist() == [0.5]
    assert data.notes[-1].startswith("left out: ")


REJECTED: dict[str, tuple[Callable[[], str], str]] = {
    "units": (lambda: cells(lambda at: f"{50 + at} kg"), "column a has texts for numbers, such as '50 kg'"),
    "a word": (lambda: cells(lambda at: "unknown" if at == 3 else at), r"'data.missing=\[unknown\]'.* row 5"),
    "a gap": (lambda: cells(lambda at: "?" if at % 2 else at), "15 missing values.* row 3.* data.fill=median"),
    "thousands or decimals": (lambda: cells(lambda at: f'"1,{100 + at}"'), "set data.decimal=comma or"),
    "day or month": (lambda: cells(lambda at: f"0{at % 9 + 1}/02/2024"), "'01/02/2024' in row 2.* data.day_first"),
    "no date": (lambda: cells(lambda at: f"2023-02-{at + 1:02}"), "'2023-02-29' in row 30 is none"),
    "totals": (lambda: cells(lambda at: "xy"[at % 2], "Total,85,15"), "row 32 holds totals"),
    "a note": (lambda: cells(str, "Source: a survey"), "row 32 is no example"),
    "header twice": (lambda: cells(str, "A,B,Label\n1,2,0"), "row 32 repeats the header"),
    "label twice": (lambda: table("label,a,label", lambda at: f"{at % 2},1,{at % 2}"), "label.1 repeats the label"),
    "a cell too many": (lambda: cells(lambda at: "1,5" if at == 9 else 1), "row 11 has 4 cells"),
    "open quote": (lambda: labels(lambda at: '"x' if at == 20 else "x"), "row 22 opens a quotation mark"),
    "measured label": (lambda: labels(lambda at: at / 4), "problem=regression"),
    "whole measured label": (lambda: labels(lambda at: 7 * at, 2000), "2,000 different labels.* problem=regression"),
    "no label": (lambda: labels(lambda at: "NA" if at == 4 else at % 2), "row 6.* data.skip_unlabelled=true"),
    "no header": (lambda: table("63,1.5,0", lambda at: "50,2.5,1"), "data.header=false"),
}


@pytest.mark.parametrize("what", REJECTED)
def test_what_cannot_be_right_is_rejected_with_its_place(what: str) -> None:
    write, words = REJECTED[what]
    with pytest.raises(ConfigError, match=f"^data.path=rows.csv: .*{words}"):
        TableFile(write()).load()


REPORTED: dict[str, tuple[Callable[[], str], str]] = {
    "few units": (lambda: cells(lambda at: f"{36 + at % 2 * 24} months"), "numbers with units"),
    "spellings": (lambda: cells(lambda at: ["well", "sick", "SICK"][at % 3]), "'SICK' and 'sick'"),
    "stray label": (lambda: labels(lambda at: "?" if at == 4 else ["well", "sick"][at % 2]), "'?' (1 row)"),
    "sums": (lambda: cells(lambda at: 2, "60,85,15"), "row 32 seems to hold totals"),
    "a name twice": (lambda: table("a,a,label", lambda at: f"1,2,{at % 2}"), "has a more than once"),
    "a short row": (
        lambda: table("label,a,b", lambda at: "1,1" if at == 3 else f"{at % 2},1,x"),
        "too few cells, first row 5",
    ),
    "signs among few numbers": (lambda: cells(lambda at: ["-", "-", 1, 2][at % 4]), "becomes categories"),
    "numbers of dates": (lambda: table("Date,label", lambda at: f"{45300 + at},{at % 2}"), "numbers of dates"),
    "subtotals": (lambda: cells(lambda at: "x" if at % 10 else "Subtotal"), "3 rows with 'Subtotal'"),
    "unusual dates": (lambda: cells(lambda at: f"{at % 3 + 1}. Mai 2024"), "may hold dates"),
    "comments": (lambda: table("# a,b,c\na,b,y", lambda at: f"1,2,{at % 2}"), "1 row above the header"),
    "a counter": (lambda: cells(str), "column a is a feature, but seems to number the rows"),
    "an empty column": (lambda: cells(lambda at: ""), "left out: a (no value in the training rows)"),
}


@pytest.mark.parametrize("what", REPORTED)
def test_what_may_be_wrong_is_reported(what: str) -> None:
    write, words = REPORTED[what]
    assert words in "\n".join(TableFile(write()).load().notes)


@pytest.mark.parametrize(
    ("cell", "settings", "value"),
    [
        ('"1,250"', {"decimal": "comma"}, 1.25),
        ('"1,250"', {"decimal": "point"}, 1250),
        ("02/01/1970", {"day_first": True}, 1),
        ("02/01/1970", {"day_first": False}, 31),
        ("18:00", {}, 0.75),
        ("1970-01-02T06:00:00+06:00", {}, 1),
        ("50 kg", {"categories": "A"}, 1),
    ],
)
def test_a_setting_decides_what_a_cell_means(cell: str, settings: dict[str, Any], value: float) -> None:
    assert TableFile(
        cells(lambda at: cell), exclude="b", scaling="none", **settings
    ).load().train_x.unique().tolist() == [value]


def test_hospitals_without_a_header_are_clients(capsys: pytest.CaptureFixture[str]) -> None:
    for site, age in (("north", 61), ("south", 62)):
        table(f"{age},?,0", lambda at: f"{40 + at}.0,{['?', -9, 200][at % 3]},{at % 2}", 19, f"heart/{site}.data")
    Path("heart/heart.names").write_text("about")
    words = "data=table data.path=heart data.client=file data.columns=[age,chol,sick] data.label=sick data.fill=median"
    more = "data.missing=-9 data.scaling=features partition=natural clients=2 cohort=2 model=logistic rounds=1 out=run"
    assert main(["run", *words.split(), *more.split()]) == 0
    for text in (capsys.readouterr().err, Path("run/run.log").read_text()):
        assert "33 training and 7 test rows, 2 classes, 2 clients (north, south)" in text
        assert "2 inputs from 2 columns of numbers (age, chol)" in text
        assert "left out: heart.names (no table)" in text
        assert "filled with the median of the training rows: chol (28)" in text


def fitted() -> tuple[Dataset, Encoding]:
    table(
        "size,zip,label",
        lambda at: f"{[1, 2, 9, ''][at % 4]},{['01', 'x', 'y'][at % 3]},{'ab'[at % 2]}",
        24,
        "d/train.csv",
    )
    table("Label,ZIP,Size", lambda at: ["a,01,", "b,07,100"][at], 2, "d/Test.csv")
    data = TableFile("d", fill="mean", scaling="features").load()
    return data, Encoding.from_json(json.loads(json.dumps(data.encoding.to_json())))


def test_test_rows_do_not_change_the_encoding() -> None:
    data, _ = fitted()
    raw = np.array([[[1, 2, 9, 4][at % 4], *np.eye(3)[at % 3]] for at in range(24)])
    right = (np.array([[4, 1, 0, 0], [100, 0, 0, 0]]) - raw.mean(axis=0)) / raw.std(axis=0)
    np.testing.assert_allclose(data.test_x, right, rtol=1e-5, atol=1e-6)


def test_new_rows_get_the_inputs_of_the_test_rows() -> None:
    data, encoding = fitted()
    frame = pd.DataFrame({"other": [1, 2], "zip": ["01", "new"], "size": [None, 100]})
    for rows in (frame, "d/Test.csv", table("zip;size", lambda at: ["01;?", "1;100,0"][at], 2)):
        assert encode_table(encoding, rows).equal(data.test_x)
    with pytest.raises(ConfigError, match="there is no column size"):
        encode_table(encoding, frame[["zip"]])


def test_new_rows_without_a_header_may_lack_the_label() -> None:
    data = TableFile(
        table("0,5,6,7", lambda at: f"{at % 2},5,6,7"), label="1", exclude="4", header=False, scaling="none"
    ).load()
    for row in ("1,5,6,7", "5,6,7", "5,6"):
        assert encode_table(data.encoding, table(row, str, 0, "new.csv")).tolist() == [[5, 6]]


def test_a_row_of_fill_values_only_is_reported() -> None:
    data = TableFile(table("a,b,label", lambda at: f"{'-,' if at == 2 else '1,x'},{at % 2}"), fill="zero").load()
    assert "warning: 1 row without a value in any feature, first row 4" in data.notes


def test_a_part_of_the_rows_takes_the_encoding_of_all() -> None:
    data, encoding = fitted()
    frame = pd.DataFrame({"label": "b", "zip": ["x"] * 5, "size": 2})
    frame.to_csv("part.csv", index=False)
    for part in (TableFile("part.csv").load(encoding=encoding), Dataset.from_frame(frame).with_encoding(encoding)):
        assert part.train_x.equal(data.train_x[[1] * 4])
        assert (part.train_y.tolist(), part.label_names) == ([1] * 4, ("a", "b"))


def test_declared_categories_fix_the_inputs() -> None:
    frame = pd.DataFrame({"c": pd.Categorical(["red"] * 10, ["red", "green", "blue"]), "label": [0, 1] * 5})
    assert Dataset.from_frame(frame, scaling="none").train_x[0].tolist() == [0, 0, 1]


def test_texts_and_their_labels_stay_as_written() -> None:
    data = TableFile(table("Review,label", lambda at: f"NA,{['007', '7'][at % 2]}"), text="review").load()
    assert data.label_names == ("007", "7")
    assert read_texts(data.encoding, "rows.csv")[0] == {"text": "NA"}


def test_a_long_text_costs_no_more_than_its_bytes() -> None:
    source = TableFile(table("label,note", lambda at: f"{at % 2},{'word ' * 40_000 if at == 5 else 'no'}", 2000))
    source.load()  # imports
    tracemalloc.start()
    shape, peak = source.load().shape, tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert shape == (2,)
    assert peak < 2e7  # rows times the longest text would be 400 MB


def test_a_text_that_parquet_stores_once_is_not_copied() -> None:
    pd.DataFrame({"a": pd.Series(["long text", None] * 5), "label": 0}).to_parquet("rows.parquet")
    column = read_file(Path("rows.parquet")).column("a")
    assert column.iloc[0] is column.iloc[2]
    assert column.isna().tolist() == [False, True] * 5


def test_data_beyond_the_memory_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (limits, charsets):
        monkeypatch.setattr(module, "memory_limit", lambda: 10**6)
    Path("large.csv.gz").write_bytes(gzip.compress(b"a,label\n" + b"1,0\n" * 10**6))
    pd.DataFrame({"a": np.zeros(10**6), "label": 0}).to_parquet("large.parquet")
    for path in ("large.csv.gz", "large.parquet", table("a,label", lambda at: f"c{at % 99},{at % 2}", 3000)):
        with pytest.raises(ConfigError, match="GB of memory"):
            TableFile(path).load()


def test_leaf_reports_users_that_it_reads_twice_or_not_at_all() -> None:
    leaf(Path("d"), {"anna": ([[1.5], [2.5]], [0, 1])})
    (first,) = Path("d/train").iterdir()
    content = json.loads(first.read_text())
    content["user_data"]["bert"] = content["user_data"]["anna"]
    Path("d/train/copy.json").write_text(json.dumps(content), encoding="utf-16")
    Path("d/train/._copy.json").write_bytes(b"\0\5")
    with pytest.raises(ConfigError, match=r"examples of anna twice, in .*copy\.json"):
        Leaf("d").load()
    first.write_text(json.dumps(content).replace('"bert"', '"anna"'))
    with pytest.raises(ConfigError, match="has the key anna twice"):
        Leaf("d").load()
    first.unlink()
    notes = "\n".join(Leaf("d").load().notes)
    assert "copy.json has examples of bert, left out" in notes
