"""A rule that declares its direction is trained by one call of C, with the results of single steps."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import fedsim
from fedsim import Context, Correction, LocalSGD
from fedsim.data.partitions import Dirichlet
from fedsim.local_rules import SAM
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum, FedAvgMomentumVR
from fedsim.strategies.feddyn import DynamicSteps, FedDyn
from fedsim.strategies.scaffold import Scaffold, ScaffoldSteps
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR
from fedsim.training.native import NativeEngine, instruction_sets

pytestmark = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")

LOCAL = LocalSGD(batch_size=4, epochs=2)
EXTRAS = LOCAL.replace(momentum=0.5, weight_decay=0.01, prox=0.1, lr=0.03)


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Gets an entry for each stack that C trains with a correction."""
    made, usual = [], NativeEngine.descend_corrected
    monkeypatch.setattr(NativeEngine, "descend_corrected", lambda *given: (made.append(1), usual(*given))[1])
    return made


def simulate(strategy: fedsim.Strategy, **settings: Any) -> dict[str, Tensor]:
    """Train clients of different sizes, so that they make different numbers of steps."""
    torch.manual_seed(0)
    data = torch.randn(120, 21), torch.arange(120) % 3
    model = nn.Sequential(nn.Linear(21, 7), nn.ReLU(), nn.Linear(7, 3))
    problem = fedsim.Classification(data, model, Dirichlet(), **settings)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=6, cohort=4, eval_every=0).model


@dataclass
class Pushed(LocalSGD):
    """A user's rule with a declaration."""

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        return 0.5 * super().direction(ctx, x, batch) + 0.01 * ctx.start

    def as_correction(self, ctx: Context) -> Correction:
        return Correction(0.5, plus=0.01 * ctx.start)


class Anchored(LocalSGD):
    """Declares tensors whose rows are not adjacent in memory, and a vector for all clients."""

    def begin(self, ctx: Context) -> None:
        self.first, self.total = ctx.grad(ctx.start), ctx.start_copy().zero_()
        self.push = torch.linspace(0, 0.1, ctx.start.shape[1])

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        gradient = super().direction(ctx, x, batch)
        self.total += gradient
        return 0.5 * (gradient - self.first) + self.push

    def as_correction(self, ctx: Context) -> Correction:
        return Correction(0.5, self.first, self.push, self.total)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        return super().finish(ctx, x - 0.01 * self.total)


DECLARED: dict[str, Callable[[], fedsim.Strategy]] = {
    "scaffold": lambda: Scaffold(LOCAL),
    "scaffold with extras": lambda: Scaffold(EXTRAS, option="I"),
    "scaffold_m": lambda: ScaffoldMomentum(LOCAL),
    "fedavg_m": lambda: FedAvgMomentum(LOCAL),
    "feddyn": lambda: FedDyn(EXTRAS),
    "fedadmm": lambda: FedADMM(LOCAL, warm_start=True),
    "sam": lambda: FedAvg(SAM(batch_size=4, epochs=2)),
    "sam with extras": lambda: DFedAvg(SAM(0.03, 4, momentum=0.5, weight_decay=0.01, prox=0.1, rho=0.3)),
    "sam without a radius": lambda: FedAvg(SAM(rho=0)),
    "own": lambda: FedAvg(Pushed()),
    "own with any strides": lambda: FedAvg(Anchored()),
}


@pytest.mark.parametrize("name", DECLARED)
def test_a_declared_direction_gives_the_bits_of_single_steps(
    name: str, calls: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    fused = simulate(DECLARED[name]())
    assert calls
    monkeypatch.setattr(NativeEngine, "can_correct", lambda *_: False)
    torch.testing.assert_close(fused, simulate(DECLARED[name]()), rtol=0, atol=0)


@pytest.mark.parametrize("inputs", range(96, 104))
def test_the_step_uphill_has_these_bits_for_every_remainder_of_the_length(
    inputs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train() -> Tensor:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(inputs, 33), nn.ReLU(), nn.Linear(33, 3))
        problem = fedsim.Classification((torch.randn(120, inputs), torch.arange(120) % 3), model)
        return fedsim.simulate(
            FedAvg(SAM(batch_size=2)), problem, stop=fedsim.Stop(rounds=1), clients=2, eval_every=0
        ).model

    fused = train()
    monkeypatch.setattr(NativeEngine, "can_correct", lambda *_: False)
    torch.testing.assert_close(fused, train(), rtol=0, atol=0)


def declaring(declare: Callable[[Context], Any]) -> FedAvg:
    class Rule(LocalSGD):
        def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
            return ctx.lr * super().direction(ctx, x, batch) + 0.01

        def as_correction(self, ctx: Context) -> Any:
            return declare(ctx)

    return FedAvg(Rule())


@pytest.mark.parametrize(
    "declare",
    [lambda ctx: Correction(0.1, plus=0.01), lambda ctx: Correction(ctx.lr, plus=torch.full_like(ctx.start, 0.01))],
    ids=["a number for a vector", "a scale for each client"],
)
def test_what_c_cannot_compute_is_left_to_the_direction(declare: Callable[[Context], Any]) -> None:
    torch.testing.assert_close(simulate(declaring(declare)), simulate(declaring(lambda _: None)), rtol=0, atol=0)


def test_a_declaration_of_another_type_is_named() -> None:
    with pytest.raises(fedsim.SimulationError, match=r"as_correction must return a fedsim\.Correction or None"):
        simulate(declaring(lambda _: (0.1, None, None)))


class OwnGradient(ScaffoldSteps):
    def own_gradient(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        return 2 * super().own_gradient(ctx, x, batch)


class OwnStep(Pushed):
    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: dict) -> Tensor:
        return super().apply_gradient(ctx, x, g.sign(), memory)


class Doubled(Pushed):
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        return 2 * super().direction(ctx, x, batch)


class SharpAndPushed(SAM, Pushed):
    pass


def scaffold_with(rule: LocalSGD) -> Scaffold:
    strategy = Scaffold(LOCAL)
    strategy.jobs["train"] = rule
    return strategy


OTHERS: dict[str, Callable[[], fedsim.Strategy]] = {
    "wrapped sam": lambda: Scaffold(SAM()),
    "sam around another direction": lambda: FedAvg(SharpAndPushed()),
    "clipped sam": lambda: FedAvg(SAM(clip=0.1)),
    "wrapped declaration": lambda: FedADMM(Pushed()),
    "clipped": lambda: Scaffold(LOCAL.replace(clip=0.1)),
    "scaffold_m_vr": lambda: ScaffoldMomentumVR(LOCAL),
    "fedavg_m_vr": lambda: FedAvgMomentumVR(LOCAL),
    "part of the direction": lambda: scaffold_with(OwnGradient()),
    "step": lambda: FedAvg(OwnStep()),
    "direction": lambda: FedAvg(Doubled()),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_code_in_a_step_switches_the_declaration_off(name: str, calls: list[int]) -> None:
    simulate(OTHERS[name]())
    assert not calls


@pytest.mark.parametrize("name", ["direction", "counted_gradient"])
def test_an_assigned_function_switches_it_off(name: str, calls: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    usual = getattr(ScaffoldSteps, name)
    monkeypatch.setattr(ScaffoldSteps, name, lambda *given: usual(*given))
    simulate(Scaffold(LOCAL))
    assert not calls


class WithHelper(LocalSGD):
    def inherited(self, g: Tensor) -> Tensor:
        return g


class Helped(WithHelper):
    @staticmethod
    def static(g: Tensor) -> Tensor:
        return g

    @classmethod
    def of_class(cls, g: Tensor) -> Tensor:
        return 0.5 * g

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        return self.inherited(self.static(self.of_class(super().direction(ctx, x, batch))))

    def as_correction(self, ctx: Context) -> Correction:
        return Correction(0.5)


@pytest.mark.parametrize("name", ["inherited", "static", "of_class"])
def test_an_override_of_any_kind_of_helper_switches_it_off(name: str, calls: list[int]) -> None:
    simulate(FedAvg(type("Signed", (Helped,), {name: staticmethod(torch.sign)})()))
    assert not calls
    simulate(FedAvg(Helped()))
    assert calls


def test_private_parameters_keep_their_own_rate(calls: list[int]) -> None:
    simulate(ScaffoldMomentum(LOCAL), private="head", client_test=0.2)
    assert not calls


class StatedOnce(fedsim.CorrectedSGD):
    def corrected_by(self, ctx):
        return Correction(0.5, plus=0.01 * ctx.start)


@pytest.mark.parametrize("method", [FedAvg, FedADMM, ScaffoldMomentum, FedAvgMomentumVR])
def test_a_formula_that_is_stated_once_acts_also_inside_another_correction(method, calls):
    once = simulate(method(StatedOnce()))
    assert bool(calls) == (method is FedAvg)
    torch.testing.assert_close(once, simulate(method(Pushed())), rtol=0, atol=0)


def test_a_correction_may_depend_on_the_step():
    class Stopping(fedsim.CorrectedSGD):
        def corrected_by(self, ctx):
            return Correction(scale=1.0 if ctx.step < 5 else 0.0)

    torch.testing.assert_close(simulate(FedAvg(Stopping(steps=9))), simulate(FedAvg(LocalSGD(steps=5))))


@pytest.mark.parametrize(("scale", "differs"), [(1 / 3, False), (0.333, True)])
def test_the_trial_tells_another_formula_from_another_rounding(scale, differs, caplog):
    class Third(LocalSGD):
        def direction(self, ctx, x, batch):
            return (ctx.grad(x, batch) + ctx.start) / 3

        def as_correction(self, ctx):
            return Correction(scale, plus=ctx.start * scale)

    simulate(FedAvg(Third(lr=1e-6)))
    assert ("Third.as_correction gives other steps" in caplog.text) == differs


def test_a_subclass_can_skip_the_correction_of_an_included_rule():
    class Skipping(DynamicSteps):
        def direction(self, ctx, x, batch):
            return super(DynamicSteps, self).direction(ctx, x, batch)

    torch.testing.assert_close(simulate(FedAvg(Skipping.wrapping(SAM()))), simulate(FedAvg(SAM())), rtol=0, atol=0)
