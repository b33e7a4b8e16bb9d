"""Runs that differ only in what their seed decides form one group, also beside runs of earlier releases."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from support import stored_runs
from support.releases import unpacked
from torch.utils.data import Subset, TensorDataset

import fedsim
from fedsim import Dataset
from fedsim.cli.main import main
from fedsim.data.partitions import Natural, Partition, PartitionFile
from fedsim.optimizers import StepDecay
from fedsim.problems.models import Mlp
from fedsim.report import make_report
from fedsim.runs.grouping.groups import as_groups, distinctions
from fedsim.strategies.fedavg import FedAvg

X = torch.rand(80, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0.5).long()
TRAIN, TEST = TensorDataset(X[:60], Y[:60]), TensorDataset(X[60:], Y[60:])
SAYS_SO = "each seed has its own partition"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def parts(draw):
    return np.random.default_rng(draw).permutation(60).reshape(2, 30).tolist()


def holders(draw):
    return np.isin(np.arange(60), parts(draw)[0]).astype(int)


def file(draw, name="parts{}.json"):
    Path(name.format(draw)).write_text(json.dumps(parts(draw)))
    return name.format(draw)


def frame(draw):
    return pd.DataFrame(X[:60].numpy(), columns=list("abc")).assign(label=Y[:60].numpy(), site=holders(draw))


def subsets(draw):
    return [Subset(TRAIN, each) for each in parts(draw)]


class Listed(Partition):
    def __init__(self, parts):
        self.parts = parts

    def holders(self, table, clients, randomness):
        return np.isin(np.arange(len(table)), self.parts[0]).astype(int)


FORMS = {
    "indices": lambda draw: Dataset.from_torch(TRAIN, TEST, clients=parts(draw)),
    "some indices": lambda draw: Dataset.from_arrays(X, Y, clients=[e[3:] for e in parts(draw)], scaling="features"),
    "ids": lambda draw: Dataset.from_torch(TRAIN, clients=holders(draw)),
    "subsets": lambda draw: Dataset.from_clients(subsets(draw), TEST, scaling="features"),
    "own tests": lambda draw: Dataset.from_clients(*([Subset(TRAIN, e[at::2]) for e in parts(draw)] for at in (0, 1))),
    "lazy": lambda draw: Dataset.from_examples(TRAIN, TEST, clients=parts(draw)),
    "lazy subsets": lambda draw: Dataset.from_clients(subsets(draw), TEST, classes=2),
    "frame": lambda draw: Dataset.from_frame(frame(draw), client="site"),
    "files": lambda draw: PartitionFile(file(draw)),
    "one file": lambda draw: PartitionFile(file(draw, "parts.json")),
    "class": lambda draw: Listed(parts(draw)),
}


def simulate(given, seed, lr=0.1, **more):
    data, partition = (given, Natural()) if isinstance(given, Dataset) else ((TRAIN, TEST), given)
    problem, size = fedsim.Classification(data, Mlp(2), partition), {"clients": 2, "cohort": 2, "progress": False}
    return fedsim.simulate(
        FedAvg(fedsim.LocalSGD(lr=lr)), problem, stop=fedsim.Stop(rounds=1), seed=seed, **size, **more
    )


def seeds(runs):
    return sorted(sorted(run.seed for run in each) for each in as_groups(runs, lambda _: None).values())


@pytest.mark.parametrize("form", FORMS)
def test_a_partition_for_each_seed_gives_one_group_for_each_method(form):
    runs = [simulate(FORMS[form](seed), seed, lr) for lr, seed in ((0.1, 1), (0.1, 2), (0.2, 2))]
    groups = as_groups(runs, (lines := []).append)
    assert groups == {"local.lr=0.1": runs[:2], "local.lr=0.2": runs[2:]}
    assert [list(each) for each in distinctions(groups).values()] == [["local.lr"]] * 2
    assert SAYS_SO in lines[0]
    assert lines[1:] == []
    mixed = [*runs, unpacked("0.5.0") / "complete/python_table"]
    assert seeds(mixed) == [[0], [1, 2], [2]]
    assert not any("one for each seed" in label for label in as_groups(mixed))


@pytest.mark.parametrize("form", ["indices", "files"])
def test_partitions_stay_apart_if_a_seed_or_a_partition_repeats(form):
    first, same_seed, other, same = (simulate(FORMS[form](d), s) for d, s in ((0, 0), (1, 0), (2, 1), (0, 2)))
    assert seeds([first, same_seed, other]) == [[0], [0], [1]]
    assert seeds([first, other, same]) == [[0, 2], [1]]


def test_methods_with_other_partitions_for_the_same_seeds_differ_in_them():
    runs = [simulate(FORMS["files"](seed + more), seed, lr) for lr, more in ((0.1, 0), (0.2, 5)) for seed in (0, 1)]
    assert seeds(runs) == [[0, 1], [0, 1]]
    assert all("partition.path=one for each seed" in label for label in as_groups(runs))


def test_other_examples_are_no_seeds_and_the_report_names_the_remedy():
    data = [(X, Y, "none"), (X + 1, Y, "none"), (X, 1 - Y, "none"), (X, Y, "features")]
    runs = [
        simulate(Dataset.from_arrays(x, y, clients=parts(seed), scaling=scaling), seed)
        for seed, (x, y, scaling) in enumerate(data)
    ]
    assert "4 groups have one run each" in (text := make_report(runs).text())
    assert "group=NAME" in text


def test_commands_with_a_file_for_each_seed_are_reported_as_seeds():
    np.savez("data.npz", x_train=X[:60], y_train=Y[:60], x_test=X[60:], y_test=Y[60:])
    file(0), file(1)
    words = "data=npz data.path=data.npz partition=file partition.path=parts${seed}.json clients=2 cohort=2 rounds=1"
    assert main(["run", "-m", *words.split(), "seed=0,1", "strategy=fedavg,scaffold", "out=runs"]) == 0
    report = make_report("runs", baseline="fedavg")
    assert {label: len(runs) for label, runs in report.comparison.groups.items()} == {"fedavg": 2, "scaffold": 2}
    assert SAYS_SO in report.text()
    assert set(fedsim.load("runs").table["partition.path"]) == {"parts0.json", "parts1.json"}


class Keeping(FedAvg):
    def __init__(self, kept):
        super().__init__()
        self.kept = kept


@pytest.mark.parametrize("old", ["python_scaffold", "scaffold"])
def test_an_old_run_changes_no_group_of_new_runs(old):
    methods = [Keeping(torch.nn.Linear(2, 2)) for _ in range(2)]
    methods += [FedAvg(fedsim.LocalSGD(schedule=StepDecay(milestones=[at]))) for at in (1, 1, 2)]
    runs = [stored_runs.simulate("python_scaffold", strategy=each, seed=seed) for seed, each in enumerate(methods, 1)]
    assert seeds(runs) == [[1, 2], [3, 4], [5]]
    assert seeds([*runs, unpacked("0.5.0") / "complete" / old]) == [[0], [1, 2], [3, 4], [5]]
