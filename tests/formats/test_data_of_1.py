"""Data as fedsim 0.1.0 read them, from which its runs get their encodings."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image

import fedsim
from fedsim import Dataset, content_sha256
from fedsim.data.files import ImageFolder, Leaf, NpzFile, TableFile
from fedsim.data.files.table import encode_table
from fedsim.data.partitions import Iid
from fedsim.formats.data_of_1 import as_read_by_1
from fedsim.formats.encodings import upgraded_encoding
from fedsim.problems.convex import LogisticRegression
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

ROWS = np.arange(30)
X, Y = np.stack([ROWS / 7, ROWS % 4], axis=1), ROWS % 2
FRAME = pd.DataFrame({"id": ROWS + 1, "day": [f"2024-03-1{at % 3}" for at in ROWS], "label": Y})
WITH_IDS = np.column_stack([ROWS + 1, np.eye(3, dtype=int)[ROWS % 3]])


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(data):
    return as_read_by_1(data, "classes")


def test_ids_are_features_and_dates_are_categories():
    FRAME.assign(site=np.repeat(["007", "7"], 15)).to_csv("rows.csv", index=False)
    data = read(TableFile("rows.csv", client="site"))
    assert content_sha256(data) == content_sha256(Dataset.from_arrays(WITH_IDS, Y, clients=[7] * 30))
    assert encode_table(data.encoding, "rows.csv").equal(torch.from_numpy(WITH_IDS))


def test_a_data_frame_is_converted_again():
    assert content_sha256(read(Dataset.from_frame(FRAME))) == content_sha256(Dataset.from_arrays(WITH_IDS, Y))


@pytest.mark.parametrize("scaling", ["images", "features", "all", "none"])
def test_a_clean_table_has_the_data_of_today(scaling):
    pd.DataFrame({"a": ROWS / 7, "b": ["x", "?", "y"] * 10, "label": Y}).to_csv("rows.csv", index=False)
    source = TableFile("rows.csv", scaling=scaling)
    assert content_sha256(read(source)) == content_sha256(source.load())


def test_texts_for_one_number_are_one_class_or_client():
    names = np.repeat(["1_11", "11_1", "2"], 10)
    data = read(Dataset.from_arrays(X, names, clients=names))
    assert list(data.label_names) == data.train_ids.unique().tolist() == [2, 111]


def test_validation_arrays_are_no_test_set():
    np.savez("a.npz", x_train=X, y_train=Y, x_val=X[:2], y_val=Y[:2])
    assert content_sha256(read(NpzFile("a.npz"))) == content_sha256(Dataset.from_arrays(X, Y))


def test_images_keep_their_transparent_pixels(tmp_path):
    names = [f"{'ab'[at % 2]}/{at}.png" for at in range(10)]
    for part in "a", "b", "leaf/train", "leaf/test":
        (tmp_path / ("images" if len(part) == 1 else "") / part).mkdir(parents=True)
    for name in names:
        Image.new("RGBA", (4, 4), (9, 9, 9, 0)).save(f"images/{name}")
    users = {"users": ["u"], "num_samples": [10], "user_data": {"u": {"x": names, "y": [0, 1] * 5}}}
    for part in "train", "test":
        (tmp_path / "leaf" / part / "all.json").write_text(json.dumps(users))
    for source in ImageFolder("images", scaling="none"), Leaf("leaf", images="images", scaling="none"):
        assert source.load().train_x.unique().tolist() == [255]
        assert read(source).train_x.unique().tolist() == [9]
    assert read(ImageFolder("images")).encoding.inputs["as_stored"]


@pytest.mark.parametrize("is_parity", [False, True])
def test_a_run_without_an_encoding_predicts_only_with_its_data(is_parity, tmp_path):
    FRAME.assign(label=["u", "v"] * 15).to_csv("rows.csv", index=False)
    data = read(TableFile("rows.csv"))
    problem = LogisticRegression(data, Iid()) if is_parity else fedsim.Classification(data, Logistic(), Iid())
    run = fedsim.simulate(FedAvg(), problem, clients=2, cohort=2, stop=fedsim.Stop(rounds=1), out="run")
    (tmp_path / "run/encoding.json").unlink()
    assert fedsim.load("run").predict(FRAME, data=TableFile("rows.csv")).equals(run.predict(FRAME))
    FRAME[2:].to_csv("rows.csv", index=False)
    with pytest.raises(fedsim.ConfigError, match="was trained on other data"):
        fedsim.load("run").predict(FRAME, data=TableFile("rows.csv"))


def test_an_old_encoding_loses_its_reading_and_gets_the_day_of_its_log(tmp_path):
    (tmp_path / "run.log").write_text("2020-02-02 10:00:00 run begins")
    old = {"data": {"inputs": {"kind": "texts", "reading": "0.3"}}, "model": {"pretrained_on": "texts"}}
    assert upgraded_encoding(old, tmp_path) == {
        "data": {"inputs": {"kind": "texts"}},
        "model": {"pretrained_on": "texts", "template_date": "2020-02-02"},
    }
