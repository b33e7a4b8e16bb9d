"""Data sets as values in studies and sweeps."""

from __future__ import annotations

import pytest
import torch

import fedsim

SETTINGS = {"model": "logistic", "partition": "iid", "clients": 2, "cohort": 2}


def examples(seed):
    return torch.rand(60, 4, generator=torch.Generator().manual_seed(seed)), torch.arange(60) % 2


def study(data):
    return {"settings": SETTINGS | {"data": data}, "methods": {"A": {}}, "budget": {"rounds": 1}, "seeds": [0]}


def first_data():
    return examples(0)


def test_a_study_runs_again_only_for_other_examples(tmp_path):
    models = []
    for seed in (0, 0, 1):
        fedsim.compare(study(fedsim.Dataset.from_arrays(*examples(seed))), out=tmp_path, jobs=1)
        models += [run.manifest["model_sha256"] for run in fedsim.load(tmp_path)]
        assert (tmp_path / ".outdated").exists() == bool(seed)
    assert models[0] == models[1] != models[2]


def test_a_sweep_tells_data_sets_apart(tmp_path):
    data = [fedsim.Dataset.from_arrays(*examples(seed)) for seed in (0, 1)]
    data += [torch.utils.data.TensorDataset(*examples(0)), first_data]
    runs = fedsim.sweep(SETTINGS, data=data, rounds=1, out=tmp_path, jobs=1)
    models = {run.manifest["choices"]["data"]: run.manifest["model_sha256"] for run in runs}
    assert models["data"] == models["TensorDataset"] == models["first_data"] != models["data_2"]


def test_arrays_get_a_short_message():
    with pytest.raises(fedsim.ConfigError, match=r"^data: arrays are no setting; give fedsim.Dataset.from_arrays"):
        fedsim.compare(study(examples(0)))
