"""Folders with an npz file for each client, as PFLlib writes them."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

import fedsim
from fedsim.cli.main import main
from fedsim.data.files import NpzFile
from fedsim.data.hashing import content_sha256

RNG = np.random.default_rng(0)
PARTS = {
    part: [(RNG.uniform(-1, 1, (size + at, 1, 2, 2)).astype(np.float32), np.arange(size + at) % 3) for at in range(11)]
    for part, size in (("train", 6), ("test", 2))
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(lambda x, y: {"data": {"x": x, "y": y}})


def write(entries):
    for part, clients in PARTS.items():
        Path("digits", part).mkdir(parents=True, exist_ok=True)
        for client, (x, y) in enumerate(clients):
            np.savez_compressed(f"digits/{part}/{client}.npz", **entries(x, y))


def load():
    return NpzFile("digits").load()


@pytest.mark.parametrize(
    "entries",
    [
        lambda x, y: {"data": {"x": x, "y": y}},
        lambda x, y: {"data": {"x": list(x), "y": y.tolist()}},
        lambda x, y: {"images": x, "labels": y},
    ],
)
def test_each_file_is_a_client_with_its_own_test_examples(entries, caplog):
    write(entries)
    Path("digits/train/._0.npz").write_text("macOS")
    data = load()
    for client, ((x, y), (test_x, test_y)) in enumerate(zip(*PARTS.values(), strict=True)):
        own, tested = data.train_ids == client, data.test_clients == str(client)
        for found, expected in zip(
            (data.train_x[own], data.train_y[own], data.test_x[tested], data.test_y[tested]),
            (x, y, test_x, test_y),
            strict=True,
        ):
            assert torch.equal(found, torch.tensor(expected))
    assert content_sha256(data) == content_sha256(fedsim.Dataset.from_clients(*PARTS.values()))
    assert not caplog.messages


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_matrices_and_pairs_of_tokens_and_lengths():
    write(lambda x, y: {"data": {"x": np.matrix(x.reshape(-1, 4)), "y": y}})
    assert load().train_x[:6].tolist() == PARTS["train"][0][0].reshape(6, 4).tolist()
    write(lambda _, y: {"data": {"x": np.array([([7, int(each), 0], 3) for each in y], dtype=object), "y": y}})
    assert load().train_x[:2].tolist() == [[7, 0, 0], [7, 1, 0]]


def test_the_settings_give_the_classes_and_leave_out_files_of_an_earlier_partition(caplog):
    Path("digits/config.json").write_text(json.dumps({"num_clients": 10, "num_classes": 5, "non_iid": True}))
    data = load()
    assert (data.classes, data.train_ids.max(), len(data.test_y)) == (5, 9, sum(range(2, 12)))
    assert "num_clients=10, so 10.npz are left out" in caplog.text


def test_test_examples_may_be_missing(caplog):
    np.savez("digits/test/0.npz", data={"x": [], "y": []})
    assert "0" not in load().test_clients
    assert "test/0.npz has no examples" in caplog.text
    Path("digits/test").rename("digits/val")
    assert not load().test_is_split_off
    shutil.rmtree("digits/val")
    assert load().test_is_split_off


class Harmful:
    def __reduce__(self):
        return os.mkdir, ("mark",)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ({"x": Harmful(), "y": [0]}, "only plain values"),
        (None, "other than a dictionary"),
        ({"x": np.ones((2, 1, 2, 2))}, "one array x and one array y; it has x"),
        ({"x": np.ones((2, 1, 2, 2)), "y": [0]}, "one label for each example"),
        ({"x": np.ones((1, 4)), "y": [0]}, "save all alike"),
        ({"x": np.ones((1, 1, 2, 2), np.uint8), "y": [0]}, "save all alike"),
    ],
)
def test_a_wrong_file_is_named_and_runs_no_code(content, words):
    np.savez("digits/train/3.npz", data=content)
    with pytest.raises(fedsim.ConfigError, match=f"data.path=digits/train/3.npz: .*{words}"):
        load()
    assert not Path("mark").exists()


def test_another_layout_is_rejected_with_the_right_one():
    with pytest.raises(fedsim.ConfigError, match=r"digits/train: has no train/\*.npz.*from_clients"):
        NpzFile("digits/train").load()


def test_a_run_follows_the_content_of_the_folder(capsys):
    words = "data=npz data.path=digits partition=natural clients=11 model=logistic problem.validation=0 rounds=1"
    assert main(["run", *words.split(), "checkpoint.keep_final=true", "out=run"]) == 0
    run = fedsim.load("run")
    assert run.clients["samples"].tolist() == list(range(6, 17))
    assert run.predict("digits/test/4.npz").equals(run.predict(PARTS["test"][4][0]))
    write(lambda x, y: {"x": x, "y": y})
    assert main(["resume", "run", "rounds=2"]) == 0
    shutil.copy("digits/test/0.npz", "digits/test/1.npz")
    assert main(["resume", "run", "rounds=3"]) == 2
    assert "data" in capsys.readouterr().err.splitlines()[-1]
