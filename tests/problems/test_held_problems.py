"""The default hash of a user's problem covers all attributes of a problem of fedsim that it holds or extends."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import Tensor, nn

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.hashing import _parts
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.gradients.gradients import Gradients

X, Y = torch.randn(40, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 2

HASHED = """
_backend _data_remarks _derived_target _encoding _flat _initial _interface _limit _loss _metrics _model_metrics _split
client_parts counters data data_summary distributed_rows labels layout model partition pooled_statistics remarks
run_randomness samples spread target_metric test_x test_y train_x train_y val_rows val_x val_y
"""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(4, 8), nn.Linear(8, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(nn.functional.dropout(self.body(x), 0.5, self.training))


def hashed(model: object, x: Tensor = X) -> str:
    problem = fedsim.Classification((x, Y), model, Iid())
    problem.prepare(2, Randomness(0))
    assert set(_parts(problem)[::2]) <= set(HASHED.split())  # stored runs have hashes over these names
    before = fedsim.content_sha256(problem)
    problem._evaluate_with(InlinePool()._assistance())
    assert fedsim.content_sha256(problem) == before
    return before


def frozen() -> nn.Module:
    module = Net()
    module.body.requires_grad_(False)
    return module


def test_the_hash_follows_the_data_and_not_what_serves_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = hashed(Net), hashed(frozen)
    assert hashed(Net, X + X.flip(0)) != fast[0]
    monkeypatch.setattr(Gradients, "traced", lambda self, *_: (self, ""))
    monkeypatch.setattr(fedsim.Classification, "_find_backbone", lambda _: None)
    assert (hashed(Net), hashed(frozen)) == fast


def test_a_subclass_may_replace_the_examples_after_preparation() -> None:
    class Doubled(fedsim.Classification):
        def prepare(self, clients: int, randomness: Randomness) -> None:
            super().prepare(clients, randomness)
            self.train_x, self.val_x, self.test_x = 2 * self.train_x, 2 * self.val_x, 2 * self.test_x
            self.gradients = self._gradients = self.evaluator = self._evaluator = "the user's"

    one, other = (
        kind(fedsim.Dataset.from_arrays(x, Y, x, Y, scaling="none"), Net, Iid())
        for kind, x in ((Doubled, X), (fedsim.Classification, 2 * X))
    )
    for each in one, other:
        each.prepare(2, Randomness(0))
    x = one.initial()
    assert torch.equal(one.gradient(x, 1, None, 3), other.gradient(x, 1, None, 3))
    assert one.evaluate(x) == other.evaluate(x)


def test_assigned_examples_belong_to_one_copy() -> None:
    problem = fedsim.Classification((X, Y), Net, Iid())
    assert not hasattr(problem, "train_x")
    problem.prepare(2, Randomness(0))
    x, other = problem.initial(), copy.copy(problem)
    before = problem.gradient(x, 1, torch.arange(3), 0)
    other.train_y = 1 - other.train_y
    assert not torch.equal(other.gradient(x, 1, torch.arange(3), 0), before)
    assert torch.equal(problem.gradient(x, 1, torch.arange(3), 0), before)


def test_a_subclass_may_give_the_examples_defaults() -> None:
    class WithDefaults(fedsim.Classification):
        train_x = spread = None

    one, other = (kind((X, Y), Net, Iid()) for kind in (WithDefaults, fedsim.Classification))
    assert one.train_x is vars(WithDefaults)["spread"] is None
    for each in one, other:
        each.prepare(2, Randomness(0))
    assert torch.equal(one.train_x, other.train_x)
    assert torch.equal(one.gradient(one.initial(), 1, None, 3), other.gradient(one.initial(), 1, None, 3))
