"""The examples of the server: where they come from, what a strategy computes on them, and how long that takes."""

from __future__ import annotations

from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from support import interrupted
from support.small_federation import CLIENTS, Normed, arrays, problem, simulate, small
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.data.files import ImageFolder, TableFile
from fedsim.data.partitions import Iid
from fedsim.devices.compute import ConstantCompute
from fedsim.problems.models import Mlp
from fedsim.problems.uses.server_examples import server_share
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.feddf import FedDF


def federation(made, **more):
    found = []
    simulate(FedAvg(), made, 1, observer=found.append, **more)
    return found[0]


def table(path, count, seed=0, labels=True):
    x, y = arrays(count, seed)
    frame = pd.DataFrame(100 * x.numpy().round(3), columns=list("abcdefgh"))
    (frame.assign(label=np.array(list("wxyz"))[y]) if labels else frame).to_csv(path, index=False)
    return str(path)


def from_table(path, examples):
    data = TableFile(table(path / "data.csv", 200), scaling="features")
    return fedsim.Classification(data, small, Iid(), server_examples=examples)


@pytest.mark.parametrize("grouped", [False, True])
def test_a_share_is_no_clients_and_no_validation_example(grouped):
    frame = pd.DataFrame({"row": np.arange(400.0), "patient": np.arange(400) // 4, "label": np.arange(400) % 2})
    options = {"group": "patient"} if grouped else {"exclude": ["patient"]}
    data = fedsim.Dataset.from_frame(frame.assign(row=frame.row + 0.5), scaling="none", **options)
    made = fedsim.Classification(data, partition=Iid(), server_examples=0.25, client_test=0.2)
    federation(made)
    others = (made.train_x[made.part_rows(np.arange(CLIENTS), part)] for part in ("training", "test"))
    parts = [set(each[:, 0].long().tolist()) for each in (server_share(made).x, made.val_x, made.test_x, *others)]
    assert sum(map(len, parts)) == len(set.union(*parts)) == 400
    assert len(parts[0]) == pytest.approx(0.25 * (400 - len(parts[1]) - len(parts[2])), abs=4)
    if grouped:
        assert {row // 4 for row in parts[0]}.isdisjoint(row // 4 for row in set.union(*parts[1:]))


@pytest.mark.parametrize("model", [small, Normed])
def test_outputs_loss_and_gradient_are_those_of_the_module(model):
    made = problem(model, server_examples=0.3)
    fed, rows = federation(made), [3, 1, 40]
    module, (x, y) = fed.network(fed.model)[0], server_share(made).read(torch.tensor(rows))
    torch.testing.assert_close(fed.server_examples.outputs(fed.model, rows), module(x))
    loss = cross_entropy(module(x), y)
    torch.testing.assert_close(fed.server_examples.loss(fed.model, rows), loss)
    expected = torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(module.parameters()))])
    gradient = fed.server_examples.gradient(fed.model, rows)
    torch.testing.assert_close(gradient, torch.cat([expected, torch.zeros(fed.layout.statistics)]))
    factor = torch.ones((), requires_grad=True)
    fed.server_examples.loss(factor * fed.model, rows).backward()
    torch.testing.assert_close(factor.grad, gradient @ fed.model)


WEIGHTS = torch.tensor([1.0, 2.0, 9.0])


def weighted(outputs, targets):
    return cross_entropy(outputs, targets, WEIGHTS)


def of_positions(outputs, targets, weights=None):
    total = cross_entropy(outputs.flatten(0, -2), targets.flatten(), weights, reduction="sum")
    return total / (targets >= 0).sum()


def soft_dice(outputs, targets):
    shares, true = outputs.softmax(1)[:, 0], targets == 0
    return 1 - 2 * shares[true].sum() / (shares.sum() + true.sum() + 1)


LOSSES = {  # the positions of an example, the problem's settings, and the loss of all examples in one batch
    "class weights": ((), {"class_weights": WEIGHTS.tolist()}, partial(of_positions, weights=WEIGHTS / 4)),
    "tokens": ((5,), {}, of_positions),
    "weighted pixels": ((2, 2), {"class_weights": WEIGHTS.tolist()}, partial(of_positions, weights=WEIGHTS / 4)),
    "module": (
        (),
        {"loss": nn.CrossEntropyLoss(WEIGHTS, ignore_index=0)},
        nn.CrossEntropyLoss(WEIGHTS, ignore_index=0),
    ),
    "function": ((), {"loss": weighted}, weighted),
    "no mean": ((), {"loss": soft_dice}, soft_dice),
}


@pytest.mark.parametrize("kind", LOSSES)
def test_loss_and_gradient_do_not_depend_on_the_batches(kind, monkeypatch):
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 7)
    torch.manual_seed(0)
    positions, settings, loss_of = LOSSES[kind]
    x, y = torch.randn(90, *positions, 4), torch.arange(90) // 30  # class by class, so that batches differ
    if positions:  # the first batches have no label
        y = torch.randint(3, (90, *positions))
        y = y.masked_fill(torch.rand(y.shape).movedim(0, -1).gt(torch.linspace(-0.5, 1, 90)).movedim(-1, 0), -100)
    targets = "sequence" if positions else "classes"
    data = fedsim.Dataset(x, y, x[-9:], y[-9:], 3, targets=targets)
    module = nn.Conv2d(4, 3, 1) if len(positions) == 2 else nn.Linear(4, 3)
    made = fedsim.Classification(data, module, Iid(), targets, server_examples=0.5, **settings)
    fed, (x, y) = federation(made), server_share(made).whole()
    for scale in (1, 0):  # with equal outputs, any weights give the same loss, but not the same gradient
        model = (scale * fed.model).requires_grad_()
        outputs = torch.func.functional_call(module, fed.layout.split(model), x)
        expected = loss_of(outputs.movedim(1, -1) if len(positions) == 2 else outputs, y)
        (gradient,) = torch.autograd.grad(expected, model)
        torch.testing.assert_close(fed.server_examples.loss(model.detach()), expected)
        torch.testing.assert_close(fed.server_examples.gradient(model), gradient)
        torch.testing.assert_close(torch.autograd.grad(fed.server_examples.loss(model), model)[0], gradient)


def test_the_clock_counts_the_passes_for_a_loss_of_all_outputs_once(monkeypatch):
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 4)
    system = fedsim.System(ConstantCompute(1e-9, server_gflops=1e-6))
    runs = (
        simulate(Trusting(), problem(server_examples=0.2, loss=each), 1, system=system) for each in (None, soft_dice)
    )
    assert len({run.totals["time"] for run in runs}) == 1


@pytest.mark.parametrize("labels", [True, False])
def test_a_file_is_encoded_like_the_data(labels, tmp_path):
    made = from_table(tmp_path, table(tmp_path / "public.csv", 30, 7, labels))
    run = simulate(FedAvg(), made, 1, observer=(found := []).append)
    fed = found[0]
    predicted = run.predict(tmp_path / "public.csv").filter(like="probability").to_numpy()
    outputs = fed.server_examples.outputs(fed.model).softmax(-1)
    np.testing.assert_allclose(np.sort(outputs, axis=0), np.sort(predicted, axis=0), atol=1e-6)
    if labels:
        expected = -np.log(predicted[np.arange(30), np.arange(30) % 4]).mean()
        assert float(fed.server_examples.loss(fed.model)) == pytest.approx(expected, rel=1e-5)
    else:
        with pytest.raises(fedsim.ConfigError, match=r"the loss needs labels(?!.*data\.path)"):
            fed.server_examples.loss(fed.model)


def test_a_file_cannot_bring_test_or_validation_rows(tmp_path):
    made = from_table(tmp_path, table(tmp_path / "copy.csv", 200))
    assert len(federation(made).server_examples) == 200 - len(made.test_y) - len(made.val_y)
    with pytest.raises(fedsim.ConfigError, match=r"is data\.path"):
        federation(from_table(tmp_path, str(tmp_path / "data.csv")))


def test_a_file_in_the_folder_of_the_data_must_be_none_of_its_parts(tmp_path):
    _, test, public = (table(tmp_path / f"{name}.csv", 60, seed) for seed, name in enumerate(("train", "test", "p")))
    data = TableFile(str(tmp_path))
    assert len(federation(fedsim.Classification(data, small, Iid(), server_examples=public)).server_examples) == 60
    with pytest.raises(fedsim.ConfigError, match=r"is data\.path or a part of it"):
        federation(fedsim.Classification(data, small, Iid(), server_examples=test))


@pytest.mark.parametrize("labels", [True, False])
def test_copies_of_lazy_test_images_are_left_out(labels, tmp_path):
    for part, values in (("data/train", range(40)), ("data/test", range(40, 50)), ("public", range(45, 60))):
        for value in values:
            folder = tmp_path / part / ("ab"[value % 2] if labels or part != "public" else "")
            folder.mkdir(parents=True, exist_ok=True)
            Image.new("L", (4, 4), value).save(folder / f"{value}.png")
    data = ImageFolder(str(tmp_path / "data"), lazy=True)
    made = fedsim.Classification(data, Mlp(hidden=4), Iid(), server_examples=tmp_path / "public")
    assert len(federation(made).server_examples) == 10


def test_rows_that_the_server_skips_for_their_label_get_a_warning(tmp_path, caplog):
    frame = pd.read_csv(path := table(tmp_path / "public.csv", 40, 7))
    frame.assign(label=frame.label.where(frame.index < 30)).to_csv(path, index=False)
    data = TableFile(table(tmp_path / "data.csv", 200), skip_unlabelled=True)
    assert len(federation(fedsim.Classification(data, small, Iid(), server_examples=path)).server_examples) == 30
    assert f"problem.server_examples={path}: left out: 10 rows without a label" in caplog.text


def test_a_run_is_not_resumed_with_another_file(tmp_path):
    public = table(tmp_path / "public.csv", 30, 7)

    def run(**more):
        if more.get("resume"):
            table(public, 30, 8)
        return simulate(FedDF(steps=1), from_table(tmp_path, public), 3, **more)

    with pytest.raises(fedsim.ConfigError, match=r"the content of .*public\.csv"):
        interrupted(run, tmp_path / "run", lambda sim: sim.round == 1)


class Trusting(FedBuff):
    def on_reply(self, fed, reply):
        fed.server_examples.gradient(fed.model, range(10))
        super().on_reply(fed, reply)

    def metrics(self, fed):
        return {"server_loss": float(fed.server_examples.loss(fed.model))}


def test_the_servers_work_takes_the_time_of_its_flops():
    def time_of(strategy, speed, rounds):
        system = fedsim.System(ConstantCompute(1e-9, server_gflops=speed))
        return simulate(strategy, problem(server_examples=0.2), rounds, system=system).totals["time"]

    forward, gradient = 2 * (40 + 20), 2 * (3 * (40 + 20) - 40)
    feddf = [time_of(FedDF(steps=3, server_batch_size=10), each, 2) for each in (None, 1e-6)]
    assert feddf[1] - feddf[0] == pytest.approx(30 * (CLIENTS * forward + gradient) / 1e3)  # of the first round
    # The server is always busy, evaluations are free, and the last update is counted before its work.
    assert time_of(Trusting(), 1e-6, 2) == pytest.approx((2 * CLIENTS - 1) * 10 * gradient / 1e3, rel=0.02)
    with pytest.raises(fedsim.ConfigError, match=r"compute\.server_gflops=1: "):
        simulate(FedAvg(), problem(), system=fedsim.System(ConstantCompute(server_gflops=1)))


@pytest.mark.parametrize("numbered", [False, True])
def test_numbers_in_place_of_class_names_get_a_warning(numbered, tmp_path, caplog):
    frame = pd.read_csv(path := table(tmp_path / "public.csv", 30, 7))
    frame.assign(label=np.arange(30) % 4 if numbered else frame.label).to_csv(path, index=False)
    federation(from_table(tmp_path, path))
    assert ("are read as 0 = w, 1 = x" in caplog.text) == numbered
