"""``problem.micro_batch``: a step has the gradient of the whole batch, and no forward pass has more examples."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg


class Penalised(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        return batch.loss(module) + sum(each.square().sum() for each in module.parameters())


def run_with(kind, micro_batch):
    torch.manual_seed(0)
    x, y, model = torch.randn(40, 3), torch.arange(40) % 3, nn.Linear(3, 3)
    targets = "sequence" if kind == "gaps" else "classes"
    if kind == "gaps":  # some parts have no label at all
        x, y = torch.randn(40, 2, 3), torch.randint(3, (40, 2)).masked_fill(torch.rand(40, 2) < 0.7, -100)
    options = {"class_weights": [1, 2, 7]} if kind == "weights" else {}
    if kind == "module":
        options["loss"] = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 7.0]), ignore_index=1)
    data = fedsim.Dataset(x, y, x, y, 3, targets=targets)
    problem = fedsim.Classification(data, model, Iid(), targets, micro_batch=micro_batch, **options)
    rule = (Penalised if kind == "own loss" else fedsim.LocalSGD)(batch_size=None if kind == "own loss" else 11)
    return fedsim.simulate(FedAvg(rule), problem, stop=fedsim.Stop(rounds=1), clients=2, cohort=2)


@pytest.mark.parametrize("kind", ["plain", "gaps", "weights", "module", "own loss"])
def test_parts_of_a_batch_give_its_step_and_its_loss(kind, monkeypatch):
    whole, sizes, linear = run_with(kind, None), set(), nn.functional.linear

    def recording(x, *others):
        if torch.is_grad_enabled():
            sizes.add(len(x))
        return linear(x, *others)

    monkeypatch.setattr(nn.functional, "linear", recording)
    parts = run_with(kind, 5)
    assert max(sizes) == 5
    torch.testing.assert_close(parts.model, whole.model, atol=1e-6, rtol=0)
    assert parts.metrics.train_loss.iloc[-1] == pytest.approx(whole.metrics.train_loss.iloc[-1], rel=1e-5)


def test_each_part_of_a_batch_draws_its_own_dropout():
    """With equal examples, a weight's step counts the examples that have kept its input."""
    x, y = torch.ones(8, 200), torch.ones(8)
    model = nn.Sequential(nn.Dropout(0.5), nn.Linear(200, 1, bias=False))
    nn.init.zeros_(model[1].weight)
    data = fedsim.Dataset(x, y, x, y, None, targets="numbers")
    problem = fedsim.Regression(data, model, Iid(), validation=0, micro_batch=1, scale_targets=False)
    strategy = FedAvg(fedsim.LocalSGD(lr=2, steps=1, batch_size=None))
    kept = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=1, cohort=1).model["1.weight"]
    assert float(kept.mean()) == pytest.approx(4, abs=0.5)
    assert float(kept.var()) == pytest.approx(2, abs=1)  # binomial; 16 if all parts had the same mask
