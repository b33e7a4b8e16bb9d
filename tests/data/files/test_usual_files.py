"""Public data in the form in which they unpack, and what a run says about them."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.cli.main import main
from fedsim.core.randomness import Randomness
from fedsim.data.checking.checks import check_data
from fedsim.data.files import Femnist, ImageFolder, TableFile
from fedsim.data.partitions import Iid, Natural
from fedsim.problems import models


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def tiny():
    for k in range(15):
        for name in (f"train/n{k % 3}/images", "val/images", "test/images"):
            Path(name).mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (4, 4), (k, 0, 0)).save(f"{name}/{k:02}.JPEG")
        Path(f"train/n{k % 3}/n{k % 3}_boxes.txt").write_text("0 0 3 3")
    Path("val/val_annotations.txt").write_text("".join(f"{k:02}.JPEG\tn{k % 3}\t0\t0\t3\t3\n" for k in range(15)))


@pytest.mark.parametrize("lazy", [False, True])
def test_tiny_imagenet_is_tested_on_its_annotated_images(tiny, caplog, lazy):
    data = ImageFolder(".", lazy=lazy).load()
    assert (data.train_y.tolist(), data.test_y.tolist()) == (sorted([0, 1, 2] * 5), [0, 1, 2] * 5)
    assert not caplog.text


def test_tiny_imagenet_has_no_clients_and_needs_all_annotations(tiny):
    with pytest.raises(fedsim.ConfigError, match="the only class"):
        ImageFolder(".", clients=True).load()
    Path("val/val_annotations.txt").write_text("00.JPEG n0")
    with pytest.raises(fedsim.ConfigError, match="lacks 01"):
        ImageFolder(".").load()


def write_femnist(files):
    pixels = np.random.default_rng(0).integers(0, 256, (files, 21, 784)) / 255
    for part, chosen in {"train": pixels, "test": pixels[:, :2]}.items():
        Path(part).mkdir()
        for k, x in enumerate(chosen):
            users = {f"w{k}": {"x": x.tolist(), "y": list(range(len(x)))}}
            Path(part, f"{k:02}.json").write_text(
                json.dumps({"users": [*users], "num_samples": [len(x)], "user_data": users})
            )
    return pixels.astype(np.float32).reshape(-1, 1, 28, 28)


@pytest.mark.parametrize("files", [20, 60])
def test_femnist_needs_little_more_than_its_tensors(files):
    pixels = write_femnist(files)
    Femnist(".").load()  # for the imports
    tracemalloc.start()
    try:
        data, peak = Femnist(".").load(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2.5 * (data.train_x.nbytes + data.test_x.nbytes) + Path("train/00.json").stat().st_size
    assert np.array_equal(data.train_x, (pixels - float(pixels.mean(dtype=float))) / float(pixels.std(dtype=float)))


@pytest.mark.parametrize("partition", [Iid, Natural])
def test_writers_are_not_mixed_without_a_warning(caplog, partition):
    write_femnist(3)
    fedsim.Classification(Femnist("."), models.Logistic(), partition()).prepare(3, Randomness(0))
    assert ("set partition=natural clients=3" in caplog.text) == (partition is Iid)


def test_built_in_data_say_what_they_hold_out(capsys):
    assert main(["run", "model=logistic", "rounds=1", "out=run"]) == 0
    for text in "".join(capsys.readouterr()), Path("run/run.log").read_text():
        assert "600 for validation (problem.validation=0.1)" in text


@pytest.mark.parametrize("shown", ["#Age,Center,Outcome", "#Age,Center,Label", "#Age,Place,Outcome"])
def test_the_descriptions_above_the_header_of_cbioportal_are_skipped(shown):
    rows = [shown, shown, "#NUMBER,STRING,STRING", "#1,1,1", "AGE,CENTER,LABEL"]
    Path("t.csv").write_text("\n".join(rows + [f"{k % 7},{'AB'[k % 2]},{k % 3}" for k in range(60)]))
    data = TableFile("t.csv", label="LABEL", client="CENTER").load()
    assert (len(data.train_y) + len(data.test_y), data.classes) == (60, 3)


def test_too_many_rare_keys_are_refused():
    Path("t.jsonl").write_text("\n".join(json.dumps({f"k{k}": 1, "label": k % 2}) for k in range(2001)))
    with pytest.raises(fedsim.ConfigError, match="the limit is 2,000"):
        TableFile("t.jsonl").load()


@pytest.mark.parametrize(
    ("code", "low", "is_found"), [(-9, 0, True), (-999, -20, True), (999, 20, True), (-9, -8, False), (99, 50, False)]
)
def test_a_code_for_missing_values_is_found_until_it_is_declared(code, low, is_found):
    Path("t.csv").write_text("a,label\n" + "".join(f"{low + k % 41 if k % 9 else code},{k % 2}\n" for k in range(200)))
    assert (f"data.missing={code}" in str(check_data(TableFile("t.csv").load(), None).lines)) == is_found
    assert "data.missing" not in str(check_data(TableFile("t.csv", missing=code, fill="median").load(), None).lines)
