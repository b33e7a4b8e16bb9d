"""A node keeps its data and its model between tasks, and gives the results of a node that loads them for each."""

from __future__ import annotations

import os
import pickle
import sys

import pytest
import torch
from support.grids import deployed
from support.sites import ROWS, site_table, sites_grid

from fedsim.flower import client_app
from fedsim.flower.messages import TRAIN, unpack_tensors
from fedsim.flower.node import learner, loader_draws

LOADERS = """
import functools, random
import numpy as np, torch
import fedsim
from fedsim.flower.node.learner import OneHolder
from fedsim.problems.models import Logistic
from support.sites import site_table

{}
DRAWS = []

def dataset(node):
    DRAWS.append((random.random(), np.random.rand(), torch.rand(()).item()))
    table = site_table(node["partition-id"])
    x, y = table[["u", "v"]].to_numpy(), table.label.map("abc".index).to_numpy()
    return fedsim.Dataset.from_arrays(x, y, x[:9], y[:9])

def problem(node):
    return fedsim.Classification(dataset(node), partition=OneHolder(node["partition-id"]), model=Logistic())

_once = functools.cache(lambda site: problem({{"partition-id": site}}))

def kept_problem(node):
    return _once(node["partition-id"])
"""


@pytest.fixture
def write_loaders(tmp_path, monkeypatch):
    """Returns a function that writes the module ``site_loaders`` with some statements, for a node's new process."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(statements=""):
        (tmp_path / "site_loaders.py").write_text(LOADERS.format(statements))
        loader_draws._states_after_imports.cache_clear()
        for read in loader_draws._BEFORE_IMPORTS:
            monkeypatch.setitem(loader_draws._BEFORE_IMPORTS, read, pickle.dumps(read()))

    yield write
    del sys.modules["site_loaders"]


def are_equal(run, other):
    return all(torch.equal(run.model[name], other.model[name]) for name in run.model)


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=scaffold model=mlp model.hidden=[4] model.batch_norm=true model.dropout=0.3 local.batch_size=8",
        "compression=topk optimizer=adam problem.client_test=0.2 client_eval_every=1",
        "attack=label_flip attack.share=0.4",
    ],
)
def test_results_have_the_bits_of_a_new_learner_for_each_message(tmp_path, settings):
    def forgetful(message, context):
        learner._kept_learner.cache_clear()
        return client_app.app(message, context)

    kept, new = (sites_grid(tmp_path / name, "rounds=3", "local.steps=2", *settings.split()) for name in "ab")
    new.client_app = forgetful
    assert are_equal(deployed(kept), deployed(new))


@pytest.mark.parametrize(
    "privacy", ["privacy=examples", "privacy=gaussian privacy.noise_by=client strategy.weighting=uniform"]
)
def test_a_repeated_task_gets_other_noise(tmp_path, privacy):
    grid = sites_grid(tmp_path, "rounds=1", "local.steps=1", "local.batch_size=10", *privacy.split())
    deployed(grid)
    task = next(each for each in grid.pushed if each.metadata.message_type == TRAIN)
    replies = [grid._answer(grid.nodes[task.metadata.dst_node_id], task) for _ in range(2)]
    (first,), (second,) = (unpack_tensors(each.content, "payload").values() for each in replies)
    assert (first != second).all()


@pytest.mark.parametrize("change", ["same size and date", "new file in a folder", "file behind a link"])
def test_data_are_read_again_only_after_a_change(tmp_path, monkeypatch, change):
    grid, read, original = sites_grid(tmp_path, "rounds=6", "local.steps=1"), [], learner.read_node_data
    monkeypatch.setattr(learner, "read_node_data", lambda path, *more: read.append(path) or original(path, *more))
    file, folder = tmp_path / "2.csv", tmp_path / "site"
    if change != "same size and date":
        folder.mkdir()
        (folder / "train-0.csv").symlink_to(file)
        grid.nodes[1002].config["data"] = str(folder)

    def edit():
        status = file.stat()
        if change == "new file in a folder":
            site_table(3, 20).to_csv(folder / "train-1.csv", index=False)
        else:
            file.write_text(file.read_text().replace(",a\n", ",b\n", 1))
            os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))

    grid.clock.later(3.5, edit)
    run = deployed(grid)
    assert len(read) == len(ROWS) + 1
    assert read[-1] == str(file if change == "same size and date" else folder)
    assert run.clients.samples[2] == ROWS[2] + 20 * (change == "new file in a folder")


def test_a_loader_is_called_for_each_task_and_a_seed_at_import_holds_for_each_call(tmp_path, write_loaders):
    grid = sites_grid(tmp_path, "local.steps=1", loader="site_loaders:dataset", node_data="")
    write_loaders("torch.manual_seed(7)")
    deployed(grid)
    of_python, of_numpy, of_torch = map(set, zip(*sys.modules["site_loaders"].DRAWS, strict=True))
    assert len(of_python) == len(of_numpy) == len(grid.pushed) == 9
    assert of_torch == {torch.rand((), generator=torch.Generator().manual_seed(7)).item()}


def test_a_loader_may_keep_its_problem(tmp_path, write_loaders):
    write_loaders()
    settings = "local.steps=1", "problem.client_validation=0.3"
    new, kept = (
        deployed(sites_grid(tmp_path / name, *settings, loader=f"site_loaders:{name}", node_data=""))
        for name in ("problem", "kept_problem")
    )
    assert list(kept.clients.samples) == list(new.clients.samples)
    assert are_equal(kept, new)
