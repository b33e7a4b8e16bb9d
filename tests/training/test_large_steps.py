"""The steps of a large model are made in place and in pieces, with the bits of the formulas."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from support.odd_modules import deltas, prepared
from torch import Tensor, nn

import fedsim
from fedsim.client import Context, LocalSGD
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.vectors import Layout
from fedsim.pool.inline import InlinePool
from fedsim.problems.sharing import Sharing
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum
from fedsim.training import large_steps, steppers
from fedsim.training.native import instruction_sets


class StepByStep(LocalSGD):
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        memory: dict[str, Tensor] = {}
        for batch in ctx.batches():
            if self._terms():
                x = self.one_step(ctx, x, batch, memory)
            else:
                ctx.descend(x, batch)
        return x


@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.LayerNorm])
@pytest.mark.parametrize("terms", [{}, {"momentum": 0.9}, {"momentum": 0.5, "weight_decay": 0.01, "prox": 0.3}])
def test_steps_in_pieces_have_the_bits_of_whole_steps(
    norm: Any, terms: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steppers, "LARGE", 256)
    monkeypatch.setattr(large_steps, "PIECE", 64)
    problem = prepared(nn.Sequential(nn.Linear(21, 17), norm(17), nn.Linear(17, 3)), (21,), 9, 5, 0)
    found, expected = (
        deltas(problem, kind(lr=0.05, batch_size=4, **terms), 5, 2, 0) for kind in (LocalSGD, StepByStep)
    )
    assert expected[0].abs().max() > 1e-3
    assert all(map(torch.equal, found, expected))


LOCAL = LocalSGD(batch_size=4, epochs=2)
EXTRAS = LOCAL.replace(momentum=0.5, weight_decay=0.01, prox=0.1, lr=0.03)
METHODS = {
    "fedprox": lambda: FedAvg(EXTRAS),
    "fedadmm": lambda: FedADMM(LOCAL, warm_start=True),
    "scaffold_m": lambda: ScaffoldMomentum(LOCAL),
    "scaffold": lambda: Scaffold(EXTRAS, option="I"),
    "fedavg_m": lambda: FedAvgMomentum(LOCAL),
    "feddyn": lambda: FedDyn(EXTRAS),
}


def trained(strategy, norm, private="none", make=fedsim.Classification, **more):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(21, 17), norm(17), nn.Dropout(0.2), nn.Linear(17, 3))
    data = torch.randn(120, 21), torch.arange(120) % 3
    problem = make(data, model, private=private, client_test=0.2)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=3), clients=3, cohort=2, **more).model


@pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")
@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.LayerNorm])
@pytest.mark.parametrize("name", METHODS)
def test_so_do_steps_in_c(name, norm, monkeypatch):
    expected, made, make = trained(METHODS[name](), norm), [], large_steps.StepsInC.make
    monkeypatch.setattr(steppers, "LARGE", 256)
    monkeypatch.setattr(large_steps.StepsInC, "make", lambda *given: made.append(make(*given)))
    torch.testing.assert_close(trained(METHODS[name](), norm), expected, rtol=0, atol=0)
    assert made


class Extrapolating(LocalSGD):
    """Keeps the tensors of the last step, which must not change."""

    def direction(self, ctx, x, batch):
        g = ctx.grad(x, batch)
        (last_x, last_g), self.last = (self.last if ctx.step else (x, g)), (x, g)
        return g + 0.1 * (g - last_g) + 0.1 * (x - last_x)


class Adapting(LocalSGD):
    def begin(self, ctx):
        self.clip = ctx.start.abs() + 0.1  # one bound for each parameter


class Shortened(LocalSGD):
    trains_at_dispatch = True

    def begin(self, ctx):
        ctx.steps[:] = 2


TERMS = {"batch_size": 4, "steps": 4, "clip": 1.5, "weight_decay": 0.01}
METHODS_WITH_CLIPPING = {
    "fedavg": lambda: FedAvg(LocalSGD(**TERMS, momentum=0.5, prox=0.1)),
    "fedadmm": lambda: FedADMM(LocalSGD(**TERMS)),
    "scaffold_m": lambda: ScaffoldMomentum(LocalSGD(**TERMS), beta=0.9),
    "scaffold_m, decay alone": lambda: ScaffoldMomentum(LocalSGD(**TERMS).replace(clip=None)),
    "shortened": lambda: FedAvg(Shortened(**TERMS)),
    "sam": lambda: FedAvg(fedsim.SAM(**TERMS)),
    "own direction": lambda: FedAvg(Extrapolating(**TERMS, momentum=0.5, prox=0.1)),
}


@pytest.mark.parametrize("kernel", ["auto", "torch"])
@pytest.mark.parametrize("name", METHODS_WITH_CLIPPING)
def test_clipped_steps_have_the_bits_of_the_formulas(name, kernel, monkeypatch):
    def model():
        return trained(METHODS_WITH_CLIPPING[name](), nn.BatchNorm1d, pool=InlinePool(kernel=kernel))

    expected, makers, make = model(), [], large_steps.LargeSteps.make
    monkeypatch.setattr(steppers, "LARGE", 256)
    monkeypatch.setattr(large_steps, "PIECE", 64)
    monkeypatch.setattr(large_steps.LargeSteps, "make", lambda own, *parts: makers.append(own) or make(own, *parts))
    torch.testing.assert_close(model(), expected, rtol=0, atol=0)
    assert makers
    assert (makers[-1] is makers[-2]) == (name not in ("sam", "own direction"))  # the steps share their vectors


def test_a_tensor_as_a_factor_gets_the_steps_of_a_small_model(monkeypatch):
    expected = trained(FedAvg(Adapting(**TERMS)), nn.LayerNorm)
    monkeypatch.setattr(steppers, "LARGE", 256)
    torch.testing.assert_close(trained(FedAvg(Adapting(**TERMS)), nn.LayerNorm), expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", ["fedprox", "feddyn", "scaffold_m"])
def test_private_layers_and_private_examples_get_the_steps_of_a_small_model(name, monkeypatch):
    def both():
        privacy = ExampleNoise(noise_multiplier=1.0)
        return trained(METHODS[name](), nn.LayerNorm, "head"), trained(METHODS[name](), nn.LayerNorm, privacy=privacy)

    expected = both()
    monkeypatch.setattr(steppers, "LARGE", 256)
    torch.testing.assert_close(both(), expected, rtol=0, atol=0)


class Halved(fedsim.Classification):
    def gradient(self, *given: Any) -> Tensor:
        return super().gradient(*given) / 2


@pytest.mark.parametrize("make", [Halved, partial(fedsim.Classification, micro_batch=2)])
def test_own_gradients_and_micro_batches_get_the_steps_of_a_small_model(make, monkeypatch):
    expected = trained(FedAvg(EXTRAS), nn.BatchNorm1d, make=make)
    monkeypatch.setattr(steppers, "LARGE", 256)
    torch.testing.assert_close(trained(FedAvg(EXTRAS), nn.BatchNorm1d, make=make), expected, rtol=0, atol=0)


@pytest.mark.parametrize("private", ["", "a", "bd", "ce", "abc", "de"])
def test_stretches_of_a_shared_model_are_its_positions(private: str) -> None:
    layout = Layout(tuple("abcde"), ((2,), (3, 2), (1,), (2,), (3,)), statistics=5)
    sharing, model = Sharing(layout, -torch.arange(14.0), set(private)), torch.arange(14.0) + 100
    shared, kept = model[sharing.shared_positions], model[sharing.private_positions]
    assert torch.equal(sharing.whole(shared, kept), model)
    assert torch.equal(sharing.whole(shared), sharing.initial.index_put((sharing.shared_positions,), shared))
    assert torch.equal(sharing.to_server({"x": model[:9]}, model[9:])["x"], shared)
    assert torch.equal(sharing.to_client({"x": shared})["x"], model[:9] * ~sharing.is_private)
