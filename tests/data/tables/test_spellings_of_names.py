"""Two Unicode forms of a name are one site, class or category, and two letter cases must be confirmed."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, TableFile
from fedsim.data.files import ImageFolder, Leaf, NpzFile
from fedsim.data.files.table import encode_table
from fedsim.data.sites import Sites

FORMS = pytest.mark.parametrize(
    ("usual", "other"),
    [("St Mary", "St\xa0Mary"), ("Orl\xe9ans", "Orle\u0301ans"), ("A1", "\uff21\uff11"), ("north", "north\u200b ")],
    ids=ascii,
)


def frame(**columns: list[str]) -> pd.DataFrame:
    """Return 30 rows, in which the given cells are repeated."""
    repeated = {name: np.resize(cells, 30) for name, cells in columns.items()}
    return pd.DataFrame({"x": np.arange(30) / 2, "label": np.arange(30) % 2, **repeated})


@FORMS
def test_both_forms_of_a_site_are_held_out(usual: str, other: str) -> None:
    rows = frame(site=[other, usual, "west"])
    data = Dataset.from_frame(rows, client="site", hold_out=other, scaling="none")
    assert data.train_x[:, 0].tolist() == rows.x[rows.site == "west"].tolist()
    assert Sites.of(data).held_out == (usual,)


@FORMS
def test_arrays_have_one_site_and_one_class_for_both_forms(usual: str, other: str) -> None:
    names, x = [other, usual, "west"], np.zeros((3, 2))
    data = Dataset.from_arrays(x, names, x[:1], [other], clients=names, test_clients=[other])
    assert data.label_names == Sites.of(data).names == (usual, "west")
    assert data.train_y.tolist() == data.train_ids.tolist() == [0, 0, 1]
    assert data.test_y.tolist() == Sites.of(data).of_test.tolist() == [0]


@FORMS
def test_a_model_keeps_the_categories_and_classes_that_it_was_trained_with(usual: str, other: str) -> None:
    rows = frame(ward=[other, usual, "west"], label=[other, usual, "west"])[["ward", "label"]]
    encoding = Dataset.from_frame(rows, scaling="none").encoding
    assert encode_table(encoding, rows[:3]).tolist() == [[1, 0], [1, 0], [0, 1]]
    for names, positions in ((other, "west"), [0, 0, 1]), ((usual, other, "west"), [1, 0, 2]):
        column = {"name": "ward", "kind": "category", "width": len(names), "categories": names}
        inputs = encoding.inputs | {"columns": [column], "ranges": {}}
        stored = replace(encoding, inputs=inputs, shape=(len(names),), classes=len(names), label_names=names)
        assert encode_table(stored, rows[:3]).tolist() == np.eye(len(names))[positions].tolist()
        data = Dataset.from_frame(rows, test=rows[:3], encoding=stored)
        assert (data.label_names, data.test_y.tolist()) == (names, positions)


def test_sites_that_differ_in_case_are_rejected_only_if_one_of_them_is_named() -> None:
    rows = frame(site=["North", "north", "west"])
    with pytest.raises(ConfigError, match="'North' and 'north' differ only in letter case"):
        Dataset.from_frame(rows, client="site", hold_out="north")
    assert len(Dataset.from_frame(rows, client="site", hold_out="west").train_y) == 20
    assert len(Dataset.from_frame(rows, client="site", hold_out=["North", "north"]).train_y) == 10


LABELS = ["Sick", "sick", "well"] * 5


def table(folder: Path, **settings: object) -> TableFile:
    frame(label=LABELS)[:15].to_csv(folder / "rows.csv", index=False)
    return TableFile(str(folder / "rows.csv"), **settings)


def texts(folder: Path, **settings: object) -> TableFile:
    return table(folder, text="x", **settings)


def arrays(folder: Path, **settings: object) -> NpzFile:
    np.savez(folder / "rows.npz", x=np.zeros((15, 2)), y=LABELS)
    return NpzFile(str(folder / "rows.npz"), **settings)


def images(folder: Path, **settings: object) -> ImageFolder:
    for at, label in enumerate(LABELS):
        (folder / label).mkdir(exist_ok=True)
        Image.new("L", (4, 4), at).save(folder / label / f"{at}.png")
    if len(list(folder.iterdir())) < 3:
        pytest.skip("this file system ignores letter case")
    return ImageFolder(str(folder), **settings)


def lazy_images(folder: Path, **settings: object) -> ImageFolder:
    return images(folder, lazy=True, **settings)


def leaf(folder: Path, **settings: object) -> Leaf:
    for part, labels in ("train", LABELS[:12]), ("test", LABELS[12:]):
        (folder / part).mkdir(exist_ok=True)
        examples = {"x": [[0.5, 2.0]] * len(labels), "y": labels}
        content = {"users": ["u"], "num_samples": [len(labels)], "user_data": {"u": examples}}
        (folder / part / "all.json").write_text(json.dumps(content))
    return Leaf(str(folder), **settings)


@pytest.mark.parametrize("source", [table, texts, arrays, images, lazy_images, leaf])
def test_classes_that_differ_in_case_must_be_listed(source, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"'Sick' and 'sick' differ only in letter case.*data\.classes"):
        source(tmp_path).load()
    data = source(tmp_path, classes=["well", "sick", "Sick"]).load()
    assert data.label_names == ("well", "sick", "Sick")
    assert data.train_y.bincount().tolist() == [4, 4, 4]
    with pytest.raises(ConfigError, match="no class, the first is Sick"):
        source(tmp_path, classes=["well", "sick"]).load()


def test_a_list_of_classes_is_rejected_for_a_regression(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="only for targets=classes"):
        table(tmp_path, classes=["well", "sick"]).load("numbers")


def test_single_letters_are_classes_in_both_cases() -> None:
    frame = pd.DataFrame({"x": range(20), "label": list("aAéÉ") * 5})
    for data in (Dataset.from_frame(frame), Dataset.from_arrays(frame[["x"]], frame.label)):
        assert data.label_names == ("A", "a", "É", "é")
