"""Data in files of one's own: each format gives the same data set, and what cannot be read gives one line."""

from __future__ import annotations

import gzip
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from support.own_data import HuggingFace, leaf
from torch.utils.data import TensorDataset

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, ImageFolder, Leaf, NpzFile, TableFile
from fedsim.data.partitions import Iid, Natural
from fedsim.problems.models import CharLstm, Logistic
from fedsim.strategies.fedavg import FedAvg

RNG = np.random.default_rng(5)
KINDS = np.array(["cat", "dog", "fox"])
LABELS = KINDS[np.arange(90) % 3]
SITES = np.array(["north", "south", "east"])[np.arange(90) // 7 % 3]
X = RNG.normal(size=(90, 4)) + np.arange(90)[:, None] % 3
FRAME = pd.DataFrame(X, columns=list("abcd")).assign(kind=LABELS, site=SITES)


def refused(act: Callable[[], object]) -> str:
    with pytest.raises(ConfigError) as error:
        act()
    assert "\n" not in str(error.value)
    return str(error.value)


def sources(folder: Path, frame: pd.DataFrame = FRAME) -> dict[str, Any]:
    """The rows of a frame in every format."""
    columns = {"label": "kind", "client": "site"}
    x = frame.drop(columns=["kind", "site"]).to_numpy()
    made: dict[str, Any] = {
        "frame": Dataset.from_frame(frame, "kind", client="site", scaling="none"),
        "arrays": Dataset.from_arrays(x, frame["kind"], clients=frame["site"], scaling="none"),
        "torch": Dataset.from_torch(
            TensorDataset(torch.tensor(x), torch.tensor(np.unique(frame["kind"], return_inverse=True)[1])),
            clients=frame["site"],
            scaling="none",
        ),
    }
    kinds, sites = (frame[name].to_numpy(str) for name in ("kind", "site"))
    np.savez(folder / "rows.npz", x_train=x, y_train=kinds, client_train=sites)
    made["npz"] = NpzFile(str(folder / "rows.npz"), scaling="none")
    frame.to_csv(folder / "rows.csv", index=False)
    frame.to_csv(folder / "numbered.csv")
    frame.to_csv(folder / "semicolons.csv", sep=";", decimal=",", index=False)
    frame.to_parquet(folder / "rows.parquet")
    (folder / "packed.csv.gz").write_bytes(gzip.compress((folder / "rows.csv").read_bytes()))
    for name in ("rows.csv", "numbered.csv", "semicolons.csv", "packed.csv.gz", "rows.parquet"):
        made[name] = TableFile(str(folder / name), scaling="none", **columns)  # type: ignore[arg-type]
    return made


def run(data: Any, clients: int = 3) -> tuple[str, str]:
    """The hashes of the data and of the model after two rounds on natural clients."""
    problem = fedsim.Classification(data, Logistic(), Natural())
    manifest = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=clients, cohort=2).manifest
    return manifest["data_sha256"], manifest["model_sha256"]


def test_the_same_rows_in_every_format_give_the_same_data_and_model(tmp_path: Path) -> None:
    hashes = {name: run(source) for name, source in sources(tmp_path).items()}
    assert len(set(hashes.values())) == 1, hashes


def test_whole_numbers_stay_whole_in_every_format(tmp_path: Path) -> None:
    ids = pd.DataFrame({"item": 2**40 + np.arange(90), "user": np.arange(90) % 7}).assign(kind=LABELS, site=SITES)
    made = sources(tmp_path, ids)
    data = made.pop("frame")
    for name, source in made.items():
        other = source if isinstance(source, Dataset) else source.load()
        assert other.train_x.dtype is torch.int64, name
        assert other.train_x.equal(data.train_x), name
    assert sorted(torch.cat([data.train_x, data.test_x])[:, 0].tolist()) == ids["item"].tolist()
    small = pd.DataFrame({"item": np.arange(90) % 9, "kind": LABELS})
    codes = Dataset.from_frame(small.astype({"item": "uint8"}), "kind", scaling="images")
    assert codes.train_x.dtype is torch.int64  # not pixels


def test_the_command_line_takes_a_table_and_records_its_labels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    FRAME.to_csv("rows.csv", index=False)
    given = ["data=table", "data.path=rows.csv", "data.label=kind", "data.client=site", "partition=natural"]
    assert main(["run", *given, "model=logistic", "clients=3", "cohort=2", "rounds=1", "out=run"]) == 0
    manifest = json.loads(Path("run/manifest.json").read_text())
    assert manifest["label_names"] == ["cat", "dog", "fox"]


def test_a_run_records_the_names_of_its_clients() -> None:
    kinds = np.repeat([2, 0, 1], 30)
    problem = fedsim.Classification(Dataset.from_arrays(X, kinds, clients=KINDS[kinds]), Logistic(), Natural())
    clients = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=3, cohort=3).clients
    classes = clients[["class_0", "class_1", "class_2"]].to_numpy().argmax(axis=1)
    assert clients["natural_client"].tolist() == KINDS[classes].tolist()


def test_a_column_of_clients_is_used_or_rejected(tmp_path: Path) -> None:
    FRAME.to_csv(tmp_path / "rows.csv", index=False)
    table = TableFile(str(tmp_path / "rows.csv"), "kind", client="site")
    for data, partition, words in (
        (table, Iid(), "data.client=site: has no effect with Iid; set partition=natural"),
        (Dataset.from_frame(FRAME, "kind", client="site"), None, r"partition=None: .* give Natural\(\)"),
    ):
        with pytest.raises(ConfigError, match=words):
            fedsim.Classification(data, partition=partition)


def test_numbers_are_dealt_at_random_unless_a_partition_is_chosen() -> None:
    assert compose_run(["problem=regression"], Path())[1]["partition"] == "iid"
    assert compose_run(["problem=regression", "partition=natural"], Path())[1]["partition"] == "natural"


# ---- tables ------------------------------------------------------------------------------------------


def test_a_folder_of_tables_has_a_test_set(tmp_path: Path) -> None:
    FRAME[:40].to_parquet(tmp_path / "train-0.parquet")
    FRAME[40:70].to_parquet(tmp_path / "train-1.parquet")
    FRAME[70:].to_parquet(tmp_path / "test.parquet")
    (tmp_path / "notes.md").write_text("nothing")
    data = TableFile(str(tmp_path), "kind", features=["c", "a"], scaling="features").load()
    x = FRAME[["c", "a"]].to_numpy()
    np.testing.assert_allclose(data.test_x, (x[70:] - x[:70].mean(axis=0)) / x[:70].std(axis=0), atol=1e-6)
    assert [data.label_names[at] for at in data.test_y] == LABELS[70:].tolist()  # type: ignore[index]


def test_columns_of_texts_become_a_feature_for_each_value() -> None:
    colours, new = ["red", None, "blue"], [True, False, True]
    frame = pd.DataFrame({"size": [1, 2, 3], "colour": colours, "new": new, "y": [0, 1, 1]})
    data = Dataset.from_frame(frame, test=frame[1:], scaling="none")
    assert data.train_x.tolist() == [[1, 0, 0, 1, 1], [2, 1, 0, 0, 0], [3, 0, 1, 0, 1]]  # missing, blue, red
    assert data.test_x.equal(data.train_x[1:])


def test_none_is_a_class(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("hours,disorder\n" + "8,None\n5,Apnea\n" * 10)
    assert TableFile(str(tmp_path / "rows.csv"), "disorder").load().label_names == ("Apnea", "None")


def test_a_label_is_no_feature() -> None:
    with pytest.raises(ConfigError, match="column kind is the label, so leave it out of the features"):
        Dataset.from_frame(FRAME, "kind", features=["a", "kind"])


def test_several_columns_can_be_learnt() -> None:
    frame = pd.DataFrame({"x": np.arange(20.0), "rude": np.arange(20) % 2, "long": np.arange(20) // 2 % 2})
    data = Dataset.from_frame(frame, ["rude", "long"], targets="multilabel")
    assert (data.label_names, data.outputs) == (("rude", "long"), 2)
    numbers = Dataset.from_frame(frame, "x", targets="numbers")
    assert numbers.train_y.dtype is torch.float64


def test_columns_of_lists_become_a_feature_for_each_position(tmp_path: Path) -> None:
    frame = pd.DataFrame({"size": [1, 2, 3], "place": [[0.5, 1.5], [2.5, 3.5], [4.5, 5.5]], "y": [0, 1, 1]})
    frame.to_parquet(tmp_path / "train.parquet")
    frame.to_parquet(tmp_path / "test.parquet")
    data = TableFile(str(tmp_path), scaling="none").load()
    assert data.train_x.tolist() == [[1, 0.5, 1.5], [2, 2.5, 3.5], [3, 4.5, 5.5]]


WRONG_COLUMNS = {
    "mappings": ([{}] * 20, "holds dict items; turn them into numbers"),
    "lists of several lengths": ([[1], [1, 2]] * 10, "holds items of several shapes"),
    "gaps among objects": (pd.Series([1, None] * 10, dtype=object), "has 10 missing values; fill them in"),
    "gaps among whole numbers": (pd.array([1, None] * 10, dtype="Int64"), "has 10 missing values; fill them in"),
}


@pytest.mark.parametrize("what", WRONG_COLUMNS)
def test_a_column_that_is_no_feature_gives_one_line(what: str) -> None:
    column, words = WRONG_COLUMNS[what]
    line = refused(lambda: Dataset.from_frame(pd.DataFrame({"a": column, "y": [0, 1] * 10})))
    assert line.startswith("data: column a ")
    assert words in line


def test_features_of_other_sizes_are_told_of(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "fedsim")
    frame = FRAME.assign(a=1000 * FRAME["a"])
    frame.to_csv(tmp_path / "rows.csv", index=False)
    for scaling in ("features", "images"):
        assert not caplog.records
        run(TableFile(str(tmp_path / "rows.csv"), "kind", "site", scaling=scaling))
    (warning,) = [each for each in caplog.records if "diverges" not in each.getMessage()]  # with such features, it may
    assert "some features are 100 times larger than others; data.scaling=features makes" in warning.getMessage()


DIRTY = "a,kind\n" + "".join(f"{each}{{}},{LABELS[each]}\n" for each in range(60))
WRONG_TABLES: dict[str, tuple[str, dict[str, Any], str]] = {
    "no such column": ("a,b\n1,2\n", {"label": "kindness"}, "there is no column kindness, allowed: a, b"),
    "no label given": ("a,b\n1,2\n", {}, "give the column of the label, one of a, b"),
    "no features": ("kind\ncat\ndog\n", {"label": "kind"}, "there is no column of features"),
    "gaps": (
        "a,b,kind\n1,,x\n2,3,y\n",
        {"label": "kind"},
        "column b has 1 missing values; fill them in, or leave it out",
    ),
    "several labels": ("a,k,l\n1,1,1\n2,0,1\n", {"label": ["k", "l"]}, "need problem.targets=multilabel"),
    "missing label": ("a,kind\n1,x\n2,\n", {"label": "kind"}, "column kind has 1 missing labels, the first in row 3"),
    "names": ("a,kind\n" + "\n".join(f"name{n},x" for n in range(101)), {"label": "kind"}, "holds 101 different texts"),
    "units": (DIRTY.format(*["%"] * 60), {"label": "kind"}, "column a has texts for numbers, such as '0%'; write them"),
    "no rows": ("a,kind\n", {"label": "kind"}, "has no rows"),
    "ragged": (
        "a,kind\n1,2,3,4\n1\n1,2,3,4,5,6\n",
        {"label": "kind"},
        "row 2 has 4 cells, but there are 2 columns",
    ),
    "binary": ("\udcff\0\0\0" * 9, {"label": "kind"}, "cannot be read as a csv table ("),
}


@pytest.mark.parametrize("what", WRONG_TABLES)
def test_a_wrong_table_gives_one_line_that_names_it(tmp_path: Path, what: str) -> None:
    text, settings, words = WRONG_TABLES[what]
    path = tmp_path / "rows.csv"
    path.write_text(text, errors="surrogateescape")
    line = refused(TableFile(str(path), **settings).load)
    assert line.startswith(f"data.path={path}: ")
    assert words in line


def test_other_paths_are_refused(tmp_path: Path) -> None:
    assert refused(TableFile).startswith("path=null: give a CSV or parquet file")
    assert refused(lambda: TableFile("/nowhere.csv")) == "path=/nowhere.csv: no such file"
    (tmp_path / "rows.xls").write_text("")
    assert refused(TableFile(str(tmp_path / "rows.xls")).load).endswith(
        ".txt, .data, .xlsx, .jsonl, .json, .conll or .parquet"
    )
    assert refused(TableFile(str(tmp_path)).load).endswith("there is no table in it whose name begins with train")


# ---- data sets of Hugging Face -----------------------------------------------------------------------


PIXELS = RNG.integers(0, 256, (60, 6, 5, 3), dtype=np.uint8)


def test_hugging_faces_images_and_their_names_of_classes() -> None:
    images, classes = [Image.fromarray(each) for each in PIXELS], [at % 3 for at in range(60)]
    given = HuggingFace(["cat", "dog", "fox"], image=images, label=classes, writer=list(SITES[:60]))
    data = Dataset.from_huggingface(given, client="writer")
    assert run(data) == run(Dataset.from_arrays(PIXELS, KINDS[classes], clients=SITES[:60]))
    assert data.label_names == ("cat", "dog", "fox")
    assert refused(lambda: Dataset.from_huggingface(given)).endswith("give features=['image']")
    assert Dataset.from_huggingface(given, features="image").shape == (3, 6, 5)
    without_labels = HuggingFace(image=images)
    assert refused(lambda: Dataset.from_huggingface(given, test=without_labels, features="image")) == (
        "data: there is no column label, allowed: image"
    )


def test_hugging_faces_tables() -> None:
    columns = {**{name: FRAME[name].tolist() for name in "abcd"}, "site": list(SITES)}
    given = HuggingFace(**columns, label=list(LABELS))
    assert run(Dataset.from_huggingface(given, client="site")) == run(Dataset.from_frame(FRAME, "kind", client="site"))
    parts = {"train": given, "test": given}
    assert len(Dataset.from_huggingface(parts, client="site").test_y) == 90
    assert refused(lambda: Dataset.from_huggingface({"test": given})) == "data: has no part train; give one of test"
    assert refused(lambda: Dataset.from_huggingface(iter([{"label": 1}]))) == (
        "data: is a stream; load it with streaming=False"
    )


# ---- images ------------------------------------------------------------------------------------------


def save_images(folder: Path, pixels: np.ndarray, mode: str = "RGB") -> None:
    for at, each in enumerate(pixels):
        path = folder / f"{'ab'[at // 30]}/{KINDS[at % 3]}/{at:02}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(each).convert(mode).save(path)
    (folder / "a/cat/Thumbs.db").write_text("no image")


@pytest.mark.parametrize(("pixels", "mode"), [(PIXELS, "RGB"), (PIXELS, "RGBA"), (PIXELS[..., 0], "L")])
def test_images_are_what_their_arrays_are(tmp_path: Path, pixels: np.ndarray, mode: str) -> None:
    save_images(tmp_path, pixels, mode)
    order = sorted(range(60), key=lambda at: (at // 30, at % 3, at))
    clients = np.array(["a", "b"])[np.arange(60) // 30]
    expected = Dataset.from_arrays(pixels[order], KINDS[np.arange(60) % 3][order], clients=clients)
    assert run(ImageFolder(str(tmp_path), clients=True), 2) == run(expected, 2)
    (tmp_path / "b").rename(tmp_path / "test")
    (tmp_path / "a").rename(tmp_path / "train")
    data = ImageFolder(str(tmp_path), size=[4, 7], scaling="none").load()
    assert (len(data.train_y), len(data.test_y), data.shape[-2:]) == (30, 30, (4, 7))
    assert data.label_names == ("cat", "dog", "fox")


def test_images_that_cannot_be_read_give_one_line(tmp_path: Path) -> None:
    assert refused(ImageFolder).startswith("path=null: give the folder that holds a folder of images")
    assert "holds no images, must hold CLASS/IMAGE.png" in refused(ImageFolder(str(tmp_path)).load)
    save_images(tmp_path, PIXELS)
    path = tmp_path / "a/cat/00.png"
    Image.fromarray(PIXELS[0][:3]).save(path)
    line = refused(ImageFolder(str(tmp_path), clients=True).load)
    assert "is 6 pixels high and 5 wide" in line
    assert line.endswith("give one size, such as data.size=3")
    path.write_bytes(b"\x89PNG")
    assert refused(ImageFolder(str(tmp_path), clients=True).load).startswith(
        f"data.path={path}: cannot be read as an im"
    )


# ---- LEAF --------------------------------------------------------------------------------------------


def test_leafs_synthetic_numbers(tmp_path: Path) -> None:
    data = Leaf(leaf(tmp_path, {"f_1": (X[:3].tolist(), [0, 2, 1]), "f_0": (X[3:5].tolist(), [2, 0])})).load()
    assert data.train_x.tolist() == X[:5].tolist()
    assert (data.train_y.tolist(), data.train_ids.tolist()) == ([0, 2, 1, 2, 0], [0, 0, 0, 1, 1])  # type: ignore[union-attr]


def test_leafs_plays_are_codes_that_the_lstm_takes(tmp_path: Path) -> None:
    path = leaf(tmp_path, {"LEAR": (["to be", "o be,"], [",", "!"]), "FOOL": (["be, t"], ["o"])})
    data = Leaf(path).load()
    assert data.label_names == tuple(" !,beot")
    assert data.train_x.tolist() == [[6, 5, 0, 3, 4], [5, 0, 3, 4, 2], [3, 4, 2, 0, 6]]
    assert data.train_y.tolist() == [2, 1, 5]
    fedsim.Classification(Leaf(path), CharLstm(hidden=2), Natural(), validation=0).prepare(2, Randomness(0))


def test_leafs_tweets_need_their_item_and_length(tmp_path: Path) -> None:
    path = leaf(tmp_path, {"ann": ([["1", "Mon", "so sad"], ["2", "Tue", "fun"]], [0, 1])})

    assert refused(Leaf(path, item=2).load).endswith("the examples are of several lengths; give data.length")
    assert refused(Leaf(path, item=7).load).startswith("data.item=7: an example of")
    data = Leaf(path, item=2, length=4).load()
    assert data.train_x[1].tolist() == [1, 5, 2, 0]  # "fun " of " fnosu"
    assert data.train_y.tolist() == [0, 1]


def test_leafs_celebrities_are_images(tmp_path: Path) -> None:
    path = leaf(tmp_path, {"7": (["000001.png", "000002.png"], [0, 1])})
    assert refused(Leaf(path).load).endswith("the examples name images; give their folder, data.images")
    for at in (1, 2):
        Image.fromarray(PIXELS[at]).save(tmp_path / f"00000{at}.png")
    data = Leaf(path, images=str(tmp_path), scaling="none").load()
    assert data.train_x.tolist() == np.moveaxis(PIXELS[1:3], -1, 1).tolist()
    assert refused(lambda: Leaf(path, size=3)).startswith("size=3: is for images")
