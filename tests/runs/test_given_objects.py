"""A checkpoint has the changes that a run has made in the objects of its program, or says that it cannot."""

from __future__ import annotations

import pickle
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass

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
from fedsim.formats.given import todays_changes
from fedsim.runs.storage import given_objects
from fedsim.strategies.fedavg import FedAvg


class Scaled(FedAvg):
    def __init__(self, given, advance):
        super().__init__()
        self.given, self.advance = given, advance

    def aggregate(self, fed, replies):
        self.jobs["train"].lr *= 0.9
        self.jobs["train"].prox += 0.1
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


def at_first(change, zero_grad=True):
    """Return a row of the tables below, in which a layer is changed once, and then trained in each round."""

    def make():
        layer = nn.Linear(1, 1)
        layer.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.ones(1)})
        return Namespace(layer=layer, optimizer=torch.optim.SGD(layer.parameters(), lr=0.01), a=0)

    def advance(given):
        if count(given) == 1:
            change(given)
        if zero_grad:
            given.optimizer.zero_grad()
        (loss := sum(each.square().sum() for each in given.layer.parameters())).backward()
        given.optimizer.step()
        return loss.detach() + getattr(given, "view", torch.zeros(1)).sum()

    return make, advance


def flatten(given):
    given.view = torch.ones(2)
    nn.utils.vector_to_parameters(given.view, given.layer.parameters())


def with_attribute(value):
    value.a = 0
    return value


SAVED = {
    "frozen": at_first(lambda given: given.layer.bias.requires_grad_(False)),
    "summed gradients": at_first(lambda given: None, zero_grad=False),
    "resized": at_first(lambda given: setattr(given.layer.bias, "data", torch.ones(3))),
    "double": at_first(lambda given: given.layer.double()),
    "flat": at_first(flatten),
    "item": (lambda: [0, 0, 5], lambda given: given.__setitem__(1, given[1] + 1) or sum(given)),
    "discarded": (lambda: set(range(9)), lambda given: given.discard(min(given)) or sum(given)),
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
    "hook": at_first(lambda given: given.layer.bias.register_hook(torch.neg)),
    "view": at_first(lambda given: setattr(given, "view", given.layer.bias.detach())),
    "inserted": (lambda: [0], lambda given: given.insert(0, len(given)) or given[0]),
    "function": (lambda: with_attribute(lambda: None), count),
    "attribute of a list": (lambda: with_attribute(type("Rows", (list,), {})()), count),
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
    log = (tmp_path / "run.log").read_text()
    assert ("run resumed at" in log) == (name in SAVED)
    for text in ("in strategy.given", "whose changes cannot be saved", "WARNING run resumed without a checkpoint"):
        assert (text in log) == (name in REPEATED)


def extend(strategy, rounds, out, **more):
    """Run or continue a run, which keeps its state."""
    more = {"checkpoint": fedsim.CheckpointSchedule(keep_final=True), "resume": out.exists(), "out": out} | more
    return fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, **more)


@dataclass
class Rule(fedsim.LocalSGD):
    gain: float = 1.0

    def direction(self, *args):
        return self.gain * super().direction(*args)


class Inserting(FedAvg):
    def __init__(self, given):
        super().__init__(Rule(steps=3))
        self.given = given

    def aggregate(self, fed, replies):
        self.given["rounds"].insert(0, fed.round + 1)
        for name in ("lr", "prox", "momentum", "gain"):
            vars(self.jobs["train"])[name] += 0.1 / len(self.given["rounds"])
        return super().aggregate(fed, replies)


@pytest.mark.parametrize("most", [5, 1000])
def test_a_run_that_goes_on_with_copies_keeps_the_numbers_of_its_local_rule(most, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(given_objects, "MOST", most)
    *_, resumed = (extend(Inserting({"rounds": [0]}), rounds, tmp_path / "run") for rounds in (1, 2, 4))
    whole = extend(Inserting({"rounds": [0]}), 4, tmp_path / "whole")
    assert resumed.manifest["model_sha256"] == whole.manifest["model_sha256"]
    assert ("goes on with copies" in caplog.text) == (most == 1000)


class Collecting(FedAvg):
    def __init__(self, results, add):
        super().__init__()
        self.results, self.add = results, add

    def aggregate(self, fed, replies):
        self.add(self.results["all"], fed.version)
        return super().aggregate(fed, replies)


COLLECTED = {
    "list": (list, lambda rows, seed, round: rows.append((seed, round))),
    "equal rows": (list, lambda rows, seed, round: rows.append(1)),
    "deque": (deque, lambda rows, seed, round: rows.append((seed, round))),
    "set": (set, lambda rows, seed, round: rows.add((seed, round))),
    "lists by name": (dict, lambda rows, seed, round: rows.setdefault("a", []).append((seed, round))),
}


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("program", ["script", "notebook", "script with a file"])
@pytest.mark.parametrize("name", COLLECTED)
def test_runs_that_share_their_results_have_each_row_once(name, program, order, tmp_path, monkeypatch):
    make, add = COLLECTED[name]
    results, done = make(), {}
    for rounds in (1, 3, 4):
        if program != "notebook":  # a new process, whose list must not be taken for an earlier one at its address
            monkeypatch.setattr("fedsim.runs.storage.given_lists._APPENDED", {})
        if program == "script":
            results, done = make(), {}
        elif program != "notebook":
            results = pickle.loads(pickle.dumps(results))
        for seed in order if rounds > 1 else (0, 1):
            method = Collecting({"all": results}, lambda rows, round, seed=seed: add(rows, seed, round))
            extend(method, rounds, tmp_path / str(seed), seed=seed)
            done[seed], expected = rounds, make()
            for row in ((each, round) for each in done for round in range(done[each])):
                add(expected, *row)
            one, other = (sorted(each["a"] if make is dict else each) for each in (results, expected))
            assert one == other


def test_a_notebook_loses_only_the_rows_that_a_failed_run_added_after_its_checkpoint(tmp_path):
    rows = []

    def run(rounds, **more):
        extend(Collecting({"all": rows}, list.append), rounds, tmp_path / "run", **more)

    run(1)
    run(2, resume=False, overwrite=True)
    with pytest.raises(ZeroDivisionError):
        run(5, observer=lambda sim: 1 / (4 - sim.round))
    rows.append("note")
    run(5)
    assert rows == [0, 0, 1, "note", 2, 3, 4]


def test_a_list_of_0_6_is_only_restored_where_no_other_row_can_be_lost():
    given = {"rows": (1, ["b"])}
    for rows in ([], ["a"], ["a", "b"]):
        assert todays_changes(given, {"rows": rows}) == [("rows", "rows", {1: "b"})]
    assert todays_changes(given, {"rows": ["a", "c", "d"]}) == [("rows", "items", ({1: "b"}, [2]))]


class WithGraph(FedAvg):
    def __init__(self, graph):
        super().__init__()
        self.graph = graph


@pytest.mark.filterwarnings("ignore:Sparse")
def test_a_sparse_argument_is_recorded_by_its_entries():
    def recorded(graph):
        run = fedsim.simulate(WithGraph(graph), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=10)
        return str(run.config["strategy"]["graph"])

    eye = torch.eye(3)
    texts = [recorded(each.to_sparse()) for each in (eye, 2 * eye, eye.flip(0), torch.eye(3, 4))]
    assert len(set(texts)) == 4
    assert recorded(eye.to_sparse_csr()) == texts[0]
