"""A checkpoint has the changes that a run has made in the objects of its program, or says that it cannot."""

from __future__ import annotations

from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import make_dataclass

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf
from pydantic import create_model
from support.stored_runs import stop
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Scaled(FedAvg):
    def __init__(self, given, advance):
        super().__init__()
        self.given, self.advance = given, advance

    def aggregate(self, fed, replies):
        self.jobs["train"].lr *= 0.9
        return fed.model + fedsim.mean_update(replies, "samples") / (2 + float(self.advance(self.given)))


def counter():
    count = 0

    def advance():
        nonlocal count
        return (count := count + 1)

    return advance


def count(given):
    given.a += 1
    return given.a


def decay(given):
    given.optimizer.step()
    given.step()
    return given.get_last_lr()[0]


def trained():
    layer = nn.Linear(1, 1, bias=False)
    nn.init.ones_(layer.weight)
    return layer, torch.optim.Adam(layer.parameters(), lr=0.1)


def train(given):
    layer, optimizer = given
    optimizer.zero_grad()
    layer.weight.square().sum().backward()
    optimizer.step()
    return layer.weight.detach()


SAVED = {
    "closure": (counter, lambda given: given()),
    "list": (lambda: list(range(9)), lambda given: given.pop(0)),
    "deque": (lambda: deque([0], 2), lambda given: given.append(given[-1] + 1) or sum(given)),
    "set": (set, lambda given: given.add(len(given)) or len(given)),
    "counter": (lambda: Counter(a=1), lambda given: given.update("a") or given["a"]),
    "lists": (lambda: defaultdict(list), lambda given: given["a"].append(1) or len(given["a"])),
    "order": (lambda: OrderedDict.fromkeys(range(5)), lambda given: given.move_to_end(key := next(iter(given))) or key),
    "array": (lambda: Namespace(a=np.zeros(30)), lambda given: np.add(given.a, 1, out=given.a)[0]),
    "class": (lambda: type("Config", (), {"a": 0}), count),
    "class of an object": (lambda: type("Config", (), {"a": 0})(), lambda given: count(type(given))),
    "slots": (make_dataclass("Config", [("a", int, 0)], slots=True), count),
    "pydantic": (create_model("Config", a=(int, 0)), count),
    "table": (lambda: pd.DataFrame({"a": [1]}), lambda given: given["a"].sum()),
    "scheduler": (lambda: ExponentialLR(trained()[1], 0.5), decay),
    "optimizer": (trained, train),
}
REPEATED = {
    "generator": (lambda: np.random.default_rng(0), lambda given: given.random()),
    "torch generator": (torch.Generator, lambda given: torch.rand((), generator=given)),
    "iterator": (lambda: iter(range(9)), next),
    "omegaconf": (lambda: OmegaConf.create({"a": 0}), lambda given: given.update(a=given.a + 1) or given.a),
}


@pytest.mark.usefixtures("signals")
@pytest.mark.parametrize("name", SAVED | REPEATED)
def test_a_resumed_run_equals_the_whole_one(name, tmp_path):
    make, advance = (SAVED | REPEATED)[name]

    def simulate(**more):
        return fedsim.simulate(Scaled(make(), advance), fedsim.Quadratic(), stop=fedsim.Stop(rounds=6), **more)

    for resume in (False, True):
        with pytest.raises(KeyboardInterrupt):
            simulate(out=tmp_path, observer=stop, resume=resume)
    assert simulate(out=tmp_path, resume=True).manifest["model_sha256"] == simulate().manifest["model_sha256"]
    expected = "run resumed at" if name in SAVED else "in strategy.given, whose changes cannot be saved"
    assert expected in (tmp_path / "run.log").read_text()
