"""A model file that needs its encoding is not evaluated with another scaling, unless the user states one."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from torch import nn

import fedsim
from fedsim import Dataset
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

RANDOM = np.random.default_rng(0)
X, PIXELS = RANDOM.normal(55, 10, (60, 2)), RANDOM.integers(0, 200, (60, 2, 2), dtype=np.uint8)
Y = (X[:, 0] > 55).astype(int)
COPY = "copy/model.safetensors"


def table(shift=0, **options):
    frame = pd.DataFrame(X + shift, columns=["age", "weight"]).assign(label=Y)
    return Dataset.from_frame(frame[:40], test=frame[40:], **options)


def rows(shift=0, **options):
    return Dataset.from_arrays(X[:40] + shift, Y[:40], X[40:] + shift, Y[40:], **options)


def images(shift=0, **options):
    return Dataset.from_arrays(PIXELS[:40] + shift, Y[:40], PIXELS[40:] + shift, Y[40:], **options)


def loss(data, rounds=0, model=None, **more):
    problem = fedsim.Classification(data, model or Logistic(), Iid(), validation=0)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds), clients=2, **more).metrics.loss.iloc[-1]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("copy").mkdir()


def train_and_copy(data):
    trained = loss(data, 1, out="run")
    shutil.copy("run/model.safetensors", "copy")
    return trained


@pytest.mark.parametrize(("data", "scaling"), [(table, "features"), (rows, "features"), (images, "images")])
def test_other_data_need_the_encoding_or_a_stated_scaling(data, scaling):
    trained = train_and_copy(data())
    assert loss(data(), initial=COPY) == trained
    with pytest.raises(fedsim.ConfigError, match=f"no encoding.json of its run.*scaling='{scaling}'"):
        loss(data(20), initial=COPY, out="refused")
    assert not Path("refused").exists()
    assert loss(data(20, scaling=scaling), initial=COPY) == pytest.approx(trained, abs=1e-5)
    loss(data(20), 1, initial=COPY)  # training adapts the model to a new fit
    shutil.copy("run/encoding.json", "copy")
    assert loss(data(20), initial=COPY) == loss(data(20), initial="run/model.safetensors") != trained


def test_raw_arrays_for_an_own_module_are_another_scaling():
    train_and_copy(rows())
    with pytest.raises(fedsim.ConfigError, match="scaling='none'"):
        loss(rows(), model=nn.Sequential(nn.Flatten(), nn.Linear(2, 2)), initial=COPY)


def test_the_encoding_of_another_run_does_not_count():
    train_and_copy(table())
    loss(table(20), out="other")
    shutil.copy("other/encoding.json", "copy")
    with pytest.raises(fedsim.ConfigError, match=r"no encoding\.json of its run"):
        loss(table(), initial=COPY)


def test_a_model_of_unscaled_inputs_needs_no_encoding():
    train_and_copy(rows(scaling="none"))
    assert loss(rows(20), initial=COPY) == loss(rows(20), initial="run/model.safetensors")
