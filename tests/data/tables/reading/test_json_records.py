"""JSON records and codes give the same data as a clean CSV file."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, TableFile
from fedsim.data.files.table import encode_table
from fedsim.data.hashing import content_sha256

ROWS = [
    {"x": at * 1.125, "site": f"00{at % 3}", "kind": "é\u2028ab"[at % 4] + "c", "ok": at % 3 == 0, "label": at % 2}
    for at in range(20)
]
LINES = "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in ROWS)

FORMS = {
    "plain.jsonl": LINES.encode(),
    "windows.ndjson": (LINES.replace("\n", "\r\n\r\n")).encode("utf-16"),
    "packed.jsonl.gz": gzip.compress(LINES.encode("utf-8-sig")),
    "array.json": json.dumps(ROWS, indent=1).encode(),
    "wrapped.json": json.dumps({"version": 1, "data": ROWS}).encode(),
    "indented.jsonl": "\n".join(json.dumps(each, indent=1) for each in ROWS).encode(),
    "quoted.jsonl": "\n".join(json.dumps({**each, "x": str(each["x"])}) for each in ROWS).encode(),
    "respelled.jsonl": LINES.replace('"x"', '"X "', 3).encode(),
}


def load(path: Path, **settings: Any) -> Dataset:
    return TableFile(str(path), scaling="none", **settings).load()


@pytest.mark.parametrize("name", FORMS)
def test_records_are_read_like_the_csv_file(tmp_path: Path, name: str) -> None:
    pd.DataFrame(ROWS).to_csv(tmp_path / "clean.csv", index=False)
    (tmp_path / name).write_bytes(FORMS[name])
    clean, data = (load(tmp_path / each, client="site") for each in ("clean.csv", name))
    assert content_sha256(data) == content_sha256(clean)
    assert data.client_names == clean.client_names
    assert torch.equal(*(encode_table(data.encoding, tmp_path / each) for each in ("clean.csv", name)))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LINES[:-9], "line 20 is no JSON"),
        (LINES.replace('"ok"', '"x"', 1), "the key x twice"),
        (pd.DataFrame(ROWS).to_json(), "no list of rows"),
        (pd.DataFrame(ROWS).to_json(orient="values"), "no object with names"),
        (LINES.replace('"x": 1.125', '"x": "1,5"'), "one decimal mark"),
    ],
    ids=["cut", "twice", "columns", "values", "comma"],
)
def test_unclear_records_are_rejected(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "a.json").write_text(text)
    with pytest.raises(ConfigError, match=message):
        load(tmp_path / "a.json")


def test_nested_objects_and_lists_become_inputs(tmp_path: Path) -> None:
    records = [{"lab": {"a": at}, "v": [at, 0.5], "label": at % 2} for at in range(10)]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
    data = load(tmp_path / "a.jsonl", features=["lab.a", "v"])
    assert sorted(torch.cat([data.train_x, data.test_x]).tolist()) == [[at, at, 0.5] for at in range(10)]


def test_json_counts_in_a_folder_without_other_tables(tmp_path: Path) -> None:
    others = LINES.replace("1.125", "1.5")
    for name, text in (("north.jsonl", LINES), ("south.jsonl", others), ("about.json", "{}"), ("README.txt", "a")):
        (tmp_path / name).write_text(text)
    assert load(tmp_path, client="file").client_names == ("north", "south")
    pd.DataFrame(ROWS).to_csv(tmp_path / "west.csv", index=False)
    assert load(tmp_path, client="file").client_names == ("west",)


@pytest.mark.parametrize(
    ("north", "south", "categories"),
    [
        (["1.0", "2.0"], ["1", "3"], ["1", "2", "3"]),
        (["1.0", "2.0"], ["1.0", "3.0"], ["1.0", "2.0", "3.0"]),
        (["250", "250.0"], ["250", "3"], ["250", "250.0", "3"]),
        (["1.0", "other"], ["1", "1.5"], ["1", "1.5", "other"]),
    ],
)
def test_codes_are_one_if_each_file_keeps_to_one_form(
    tmp_path: Path, north: list[str], south: list[str], categories: list[str]
) -> None:
    for name, codes in (("north", north), ("south", south)):
        pd.DataFrame({"code": codes * 10, "label": [0, 0, 1, 1] * 5}).to_csv(tmp_path / f"{name}.csv", index=False)
    data = load(tmp_path, client="file", categories="code")
    assert list(data.encoding.inputs["columns"][0]["categories"]) == categories
    assert any("one category" in each for each in data.notes) == (set(categories) != {*north, *south})
    assert encode_table(data.encoding, tmp_path / "north.csv").sum() == 20


def test_a_named_column_may_have_thousands_of_categories() -> None:
    frame = pd.DataFrame({"code": [f"K{at}" for at in range(1200)], "label": [0, 1] * 600})
    assert Dataset.from_frame(frame, test=frame[:5], categories="code").shape == (1200,)
    with pytest.raises(ConfigError, match=r"up to 100 become features \(10,000 with categories="):
        Dataset.from_frame(frame)
