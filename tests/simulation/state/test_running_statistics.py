"""Running statistics pass the run's aggregation rule, and robust rules warn of sample weights."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support import hashes, interrupted
from support.deployed import difference, simulated
from support.grids import IMAGES, deployed, grid_of
from torch import Tensor, nn

import fedsim
from fedsim.aggregation import Mean
from fedsim.aggregation.robust import (
    Bulyan,
    CentredClipping,
    Flag,
    GeometricMedian,
    Krum,
    Median,
    NeighbourMean,
    NormBound,
    TrimmedMean,
)
from fedsim.core.vectors import Layout
from fedsim.data.partitions import Natural
from fedsim.devices.compute import ConstantCompute, UniformCompute
from fedsim.devices.edge_servers import Edges
from fedsim.simulation.state.statistics import RunningStatistics, of_widest_holders
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.hierfavg import HierFAVG

SITE = torch.arange(140) % 7
Y = torch.arange(140) % 2
X = torch.randn(140, 3, generator=torch.Generator().manual_seed(0)) + Y[:, None]
BROKEN = torch.where(SITE[:, None] == 0, 100 * X + 100, X)
LAYOUT = Layout(("w", "running_mean", "running_var"), ((3,), (1,), (1,)), statistics=2)


class OwnMedian(Mean):
    """A user's rule that only takes vectors of the model's size."""

    def __call__(self, updates: Sequence[Tensor], weights: Any, discounts: Any = None) -> Tensor:
        return torch.stack(list(updates)).view(len(updates), 20).median(dim=0).values


RULES = [
    Median(), TrimmedMean(1), Krum(1), Krum(1, None), Bulyan(1), GeometricMedian(), NeighbourMean(1), CentredClipping(),
    NormBound(), Flag(), OwnMedian(),
]  # fmt: skip


def simulate(kind: Any, rule: Mean, x: Tensor = BROKEN, weighting: str = "uniform", **more: Any) -> fedsim.Run:
    """The model normalises its inputs, so that a client's statistics are those of its data."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=1.0), nn.Linear(3, 2))
    problem = fedsim.Classification(fedsim.Dataset(x, Y, X, Y, 2, train_ids=SITE), model, Natural(), validation=0)
    strategy = kind(fedsim.LocalSGD(batch_size=None), weighting=weighting, aggregator=rule)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=7, cohort=7, **more)


def variances(x: Tensor) -> Tensor:
    return torch.stack([x[site == SITE].var(dim=0) for site in range(7)])


@pytest.mark.parametrize("rule", [Median(), OwnMedian()])
def test_the_median_takes_the_median_of_statistics(rule: Mean) -> None:
    expected = variances(BROKEN).median(dim=0).values
    torch.testing.assert_close(simulate(FedAvg, rule).model["0.running_var"], expected)


@pytest.mark.parametrize("kind", [FedAvg, FedBuff])
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: type(rule).__name__)
def test_one_site_in_other_units_does_not_move_the_statistics(kind: Any, rule: Mean) -> None:
    model = simulate(kind, rule).model
    assert model["0.running_var"].min() > 0.5
    assert model["0.running_var"].max() < 2.5
    assert (model["0.running_mean"] - 0.5).abs().max() < 0.6


@pytest.mark.parametrize("rule", [Mean(), TrimmedMean(0), NormBound(1e9), CentredClipping(1e9)])
def test_a_rule_that_removes_nothing_gives_the_mean(rule: Mean) -> None:
    torch.testing.assert_close(simulate(FedAvg, rule).model["0.running_var"], variances(BROKEN).mean(dim=0))


@pytest.mark.parametrize("rule", [NormBound(), CentredClipping()])
def test_clipping_does_not_delay_large_statistics(rule: Mean) -> None:
    found = simulate(FedAvg, rule, 100 * X).model["0.running_var"]
    torch.testing.assert_close(found, variances(100 * X).median(dim=0).values, rtol=1e-3, atol=0)


@pytest.mark.parametrize("rule", [Mean(), NormBound(), CentredClipping()])
def test_a_negative_variance_does_not_reach_the_model(rule: Mean) -> None:
    sent = [torch.tensor([-1.0, variance]) for variance in (1e-3, 1e-3, -1e6)]
    mean, variance = RunningStatistics(LAYOUT, rule).update(torch.ones(2), sent, [1 / 3] * 3, 1.0)
    assert mean == pytest.approx(-1)
    assert variance == pytest.approx(2e-3 / 3)


class TwoClients(fedsim.Synchronous):
    """Has no setting ``weighting``, and leaves out client 0."""

    def aggregate(self, fed: Any, replies: Any) -> Tensor:
        return fed.model

    def dispatch(self, fed: Any, clients: Any) -> list[int]:
        return fed.dispatch([1, 2])


@pytest.mark.parametrize(
    ("make", "shares"),
    [
        (partial(FedAvg, weighting="uniform"), [1 / 3] * 3),
        (partial(FedAvg, weighting="samples"), [0.1, 0.2, 0.7]),
        (partial(FedAvg, weighting="uniform", aggregator=Median()), [0, 1, 0]),
        (partial(FedAvg, weighting="samples", aggregator=Median()), [0, 0, 1]),
        (partial(FedAvg, weighting="samples", aggregator=NormBound(1e-9)), [0, 0, 1]),
        (partial(FedBuff, weighting="uniform", buffer_size=3), [1 / 3] * 3),
        (partial(FedBuff, weighting="samples", buffer_size=3), [0.1, 0.2, 0.7]),
        (partial(FedBuff, buffer_size=1), [4 / 27, 2 / 9, 1 / 3]),
        (TwoClients, [0, 2 / 9, 7 / 9]),
    ],
)
def test_statistics_have_the_weights_of_the_updates(make: Any, shares: list[float]) -> None:
    site = torch.arange(3).repeat_interleave(torch.tensor([14, 28, 98]))
    x = X + 10 * site[:, None]
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=1.0), nn.Linear(3, 2))
    problem = fedsim.Classification(fedsim.Dataset(x, Y, x, Y, 2, train_ids=site), model, Natural(), validation=0)
    strategy, system = make(fedsim.LocalSGD(batch_size=None)), fedsim.System(ConstantCompute())
    run = fedsim.simulate(strategy, problem, system=system, stop=fedsim.Stop(rounds=1), clients=3, cohort=3)
    expected = sum(share * x[site == each].mean(dim=0) for each, share in enumerate(shares))
    torch.testing.assert_close(run.model["0.running_mean"], expected)


def test_the_statistics_of_submodels_are_weighted_among_their_holders() -> None:
    sent, held = [torch.tensor([4.0]), torch.tensor([8.0])], torch.tensor([True, False])
    assert of_widest_holders(torch.ones(2), sent, [held, held], [0.125, 0.375]).tolist() == [7, 1]


def test_small_shares_add_up_in_bfloat16() -> None:
    statistics, values = RunningStatistics(LAYOUT, Mean()), torch.ones(2).bfloat16()
    for _ in range(500):
        values = statistics.update(values, [torch.full((2,), 2.0).bfloat16()], [1.0], 0.001)
    assert values.tolist() == pytest.approx([2 - 0.999**500] * 2, rel=2**-8)


def test_a_rule_with_state_resumes_with_the_same_bits(tmp_path: Path) -> None:
    def run(**more: Any) -> fedsim.Run:
        return simulate(FedAvg, CentredClipping(0.1), **more)

    assert hashes(interrupted(run, tmp_path, lambda sim: sim.round == 2)) == hashes(run())


def test_a_deployment_combines_statistics_as_a_simulation(tmp_path: Path) -> None:
    speeds = (0.25, 0.625, 1.125)
    grid = grid_of(tmp_path, *IMAGES, "model.batch_norm=true", "aggregator=median", "rounds=2", speeds=speeds)
    run = deployed(grid)
    assert run.setting("strategy.weighting") == "uniform"
    assert difference(run.model, simulated(grid, speeds).model) <= 1e-6


class OwnModels(FedAvg):
    """FedAvg with all clients, each of which starts from a model that the strategy keeps."""

    def start(self, fed: Any) -> None:
        self.own = fed.model.repeat(fed.clients, 1)

    def dispatch(self, fed: Any, clients: Any) -> list[int]:
        return fed.dispatch(clients, start=self.own[clients])

    def aggregate(self, fed: Any, replies: Any) -> Tensor:
        if self.jobs["train"].uploads == "model":
            trained = [reply["model"] for reply in replies]
        else:
            trained = [self.own[reply.client] + reply["delta"] for reply in replies]
        self.own[:] = sum(each / len(trained) for each in trained)
        return self.own[0]


def with_batch_norm(
    strategy: fedsim.Strategy, momentum: float = 0.1, client_test: float = 0, **more: Any
) -> fedsim.Run:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4, momentum=momentum), nn.Linear(4, 2))
    problem = fedsim.Classification((X, Y), model, fedsim.data.Iid(), validation=0, client_test=client_test)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=7, cohort=7, **more)


class DeclaredModels(OwnModels):
    def own_models(self, fed: Any) -> dict[int, Tensor]:
        return dict(enumerate(self.own))


@pytest.mark.parametrize(
    ("kind", "uploads", "momentum"),
    [(OwnModels, "model", 0.1), (OwnModels, "delta", 0), (DeclaredModels, "delta", 0.1)],
)
def test_own_models_learn_the_statistics(kind: Any, uploads: str, momentum: float) -> None:
    rule = fedsim.LocalSGD(steps=2)
    method = kind(rule.replace(uploads=uploads), "uniform")
    run, expected = (with_batch_norm(each, momentum) for each in (method, FedAvg(rule, "uniform")))
    torch.testing.assert_close(run.model, expected.model)
    if momentum:
        torch.testing.assert_close(method.own[0, -8:-4], expected.model["1.running_mean"])


def test_own_models_learn_the_same_statistics_after_a_resume(tmp_path: Path) -> None:
    def run(**more: Any) -> fedsim.Run:
        return with_batch_norm(DeclaredModels(), compression=fedsim.TopK(0.5), **more)

    assert hashes(interrupted(run, tmp_path, lambda sim: sim.round == 2)) == hashes(run())


class OnlyEvaluated(FedAvg):
    def start(self, fed: Any) -> None:
        self.own = fed.model

    def aggregate(self, fed: Any, replies: Any) -> Tensor:
        self.own += replies[0]["delta"]
        return super().aggregate(fed, replies)

    def own_models(self, fed: Any) -> dict[int, Tensor]:
        return {0: self.own}


class OnlyViewed(OnlyEvaluated):
    own_models = FedAvg.own_models

    def views(self, fed: Any) -> dict[str, Tensor]:
        return {"global": fed.model, "own": self.own}


@pytest.mark.parametrize(
    ("kind", "model"), [(OwnModels, "start model of client"), (OnlyEvaluated, "own model"), (OnlyViewed, "view 'own'")]
)
def test_models_that_never_learn_the_statistics_stop_the_run(kind: Any, model: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=rf'{model}.*initial BatchNorm statistics.*replace\(uploads="model"\)'):
        with_batch_norm(kind(), client_test=0.3)


def test_an_edge_may_still_have_the_first_model() -> None:
    system = fedsim.System(UniformCompute(), edges=Edges(count=3))
    run = with_batch_norm(HierFAVG(edge_rounds=4, cloud="buffered", buffer_size=2), system=system)
    assert run.model["1.running_mean"].all()


OLD_STARTS = {
    "two rounds old": lambda models: models[-3:][0],
    "the first": lambda models: models[0],
    "mean of old ones": lambda models: torch.stack([models[0], models[0], *models[:-2]]).mean(dim=0),
    "rounded": lambda models: models[-3:][0].half().float(),
    "pruned": lambda models: nn.functional.hardshrink(models[-3:][0], 0.2),
    "rolled back": lambda models: models[0] if len(models) == 3 else None,
}


@pytest.mark.parametrize("start", OLD_STARTS)
def test_an_old_global_model_may_have_the_initial_statistics(start: str) -> None:
    models = []

    class Delayed(FedAvg):
        def dispatch(self, fed: Any, clients: Any) -> list[int]:
            models.append(fed.model)
            return fed.dispatch(clients, start=OLD_STARTS[start](models))

    assert with_batch_norm(Delayed()).model["1.running_mean"].all()
