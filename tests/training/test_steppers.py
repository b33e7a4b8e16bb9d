"""Each task gets the stepper of the table, and a user's rule reaches it through the methods of its context."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

import fedsim
from fedsim.client import Correction, LocalSGD, StepTerms
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import steppers
from fedsim.training.native import instruction_sets

needs_c = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")

CHAIN, MODULE = nn.ReLU, lambda: nn.LayerNorm(5)


def simulate(rule, layer, kernel="auto", private=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(7, 5), layer(), nn.Linear(5, 3))
    problem = fedsim.Classification((torch.randn(60, 7), torch.arange(60) % 3), model)
    more = {"privacy": fedsim.ExampleNoise(noise_multiplier=1.0)} if private else {}
    return fedsim.simulate(
        FedAvg(rule), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, eval_every=0,
        pool=InlinePool(kernel=kernel), **more,
    )  # fmt: skip


def assert_same_run(found, expected):
    torch.testing.assert_close(found.model, expected.model, rtol=0, atol=0)
    assert found.summary["time"] == expected.summary["time"]  # the passes are counted


class OwnLoss(LocalSGD):
    def client_loss(self, module, batch, client):
        return client.current.loss


@pytest.mark.parametrize(
    ("kind", "layer", "settings", "expected"),
    [
        pytest.param(LocalSGD, CHAIN, {}, "KernelStepper", marks=needs_c),
        (LocalSGD, CHAIN, {"kernel": "torch"}, "Stepper"),
        (LocalSGD, CHAIN, {"private": True}, "Stepper"),
        (LocalSGD, MODULE, {"private": True}, "FusingStepper"),
        (OwnLoss, CHAIN, {}, "FusingStepper"),
        (LocalSGD, MODULE, {}, "InPlaceStepper"),
    ],
)
def test_the_table(kind, layer, settings, expected, monkeypatch):
    chosen = []

    def noted(context, *arguments):
        make = steppers.stepper_for(context, *arguments)
        chosen.append(type(make(context)).__name__)
        return make

    monkeypatch.setattr("fedsim.training.trainer.stepper_for", noted)
    simulate(kind(), layer, **settings)
    assert chosen[-1] == expected  # the first one may be that of a trial


class Whole(LocalSGD):
    def run(self, ctx):
        return {"delta": ctx.whole_update(StepTerms(momentum=self.momentum))}


class AllSteps(LocalSGD):
    def make_steps(self, ctx, x):
        return ctx.descend_all(x, StepTerms(momentum=self.momentum))


class Corrected(LocalSGD):
    def make_steps(self, ctx, x):
        return ctx.descend_corrected(x, StepTerms(momentum=self.momentum), Correction)


@needs_c
@pytest.mark.parametrize(
    ("kind", "layer"), [(Whole, CHAIN), (AllSteps, CHAIN), (AllSteps, MODULE), (Corrected, CHAIN), (Corrected, MODULE)]
)
def test_a_rule_gets_the_steps_of_sgd_from_its_context(kind, layer, monkeypatch):
    monkeypatch.setattr(steppers, "LARGE", 16)
    assert_same_run(simulate(kind(momentum=0.5), layer), simulate(LocalSGD(momentum=0.5), layer))


def test_the_context_returns_none_for_steps_that_the_rule_must_make():
    class Asking(LocalSGD):
        def make_steps(self, ctx, x):
            terms = StepTerms(momentum=0.5)
            assert ctx.whole_update(terms) is None
            assert ctx.descend_all(x, terms) is None
            assert ctx.descend_corrected(x, terms, Correction) is None
            return super().make_steps(ctx, x)

    assert_same_run(simulate(Asking(), MODULE), simulate(LocalSGD(), MODULE))


@pytest.mark.parametrize("layer", [CHAIN, MODULE])
def test_the_stepper_follows_a_copy_of_the_context(layer):
    class Slower(LocalSGD):
        gradients_per_step = 1

        def run(self, ctx):
            other = copy.copy(ctx)
            other.lr = ctx.lr / 2
            return super().run(other)

    assert_same_run(simulate(Slower(lr=0.2), layer), simulate(LocalSGD(lr=0.1), layer))


@pytest.mark.parametrize("method", ["descend_joined", "gradient_of_joined"])
def test_private_steps_give_no_gradient_without_noise(method):
    class Bypassing(LocalSGD):
        def direction(self, ctx, x, batch):
            return getattr(ctx, method)(ctx.joined_model(x), None)

    with pytest.raises(fedsim.ConfigError, match="uses gradients without noise"):
        simulate(Bypassing(), MODULE, private=True)
