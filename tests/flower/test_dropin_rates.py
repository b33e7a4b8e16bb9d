"""``as_strategy`` sends only learning rates that the user has given, or that follow from one."""

from __future__ import annotations

import pytest
from support.app_grid import AppGrid, descending

from fedsim import ConfigError, LocalSGD
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.mifa import MIFA


def serve(grid: AppGrid, strategy, config: dict | None = None, **settings) -> None:
    grid.serve(strategy, 4, {"train_config": config}, lr_key="lr", steps_key="work", fraction_evaluate=0, **settings)


def rates(grid: AppGrid) -> list[float | None]:
    """The rate in each training message of the first node."""
    return [each.content["config"].get("lr") for _, each in grid.sent(node=100)]


class Restoring(FedAvg):
    """Assigns in each round the rate that its rule had in the constructor."""

    def __init__(self):
        super().__init__()
        self.first_rate = self.jobs["train"].lr

    def dispatch(self, fed, clients):
        self.jobs["train"].lr = self.first_rate
        return super().dispatch(fed, clients)


class Harmonic(FedAvg):
    """Has its rates in its own code."""

    def dispatch(self, fed, clients):
        self.jobs["train"].lr = 1 / (fed.round + 1)
        return super().dispatch(fed, clients)


UNSET = {
    "plain": FedAvg,
    "asynchronous": FedBuff,
    "measures the nodes first": AsyncFedAvg,
    "reads the rate": MIFA,
    "assigns the same rate": FedHyper,
    "with momentum": lambda: FedAvg(LocalSGD(momentum=0.9)),
}


@pytest.mark.parametrize("name", UNSET)
def test_without_a_rate_the_client_keeps_its_own(name: str, caplog) -> None:
    serve(grid := AppGrid(descending()), UNSET[name]())
    assert set(rates(grid)) == {None}
    assert caplog.text.count("'lr' is not sent") == 1


GIVEN = {
    "equal to the default": (lambda: FedAvg(LocalSGD(lr=0.1)), None, [0.1] * 4),
    "in the configuration": (FedAvg, {"lr": 0.1}, [0.1] * 4),
    "for each client": (lambda: FedAvg(LocalSGD(lr=[0.3, 0.2, 0.1])), None, [0.3] * 4),
    "scheduled": (lambda: FedAvg(LocalSGD(schedule=ExponentialDecay(0.5))), {"lr": 8.0}, [8, 4, 2, 1]),
    "before a measurement": (AsyncFedAvg, {"lr": 0.02}, [0.02] * 4),
    "to FedHyper": (lambda: FedHyper(LocalSGD(lr=0.02)), None, [0.02] * 4),
    "to FedHyper in train_config": (FedHyper, {"lr": 0.02}, [0.02] * 4),
    "by the strategy": (Harmonic, None, [1, 1 / 2, 1 / 3, 1 / 4]),
}


@pytest.mark.parametrize("name", GIVEN)
def test_a_given_rate_is_sent(name: str) -> None:
    strategy, config, expected = GIVEN[name]
    serve(grid := AppGrid(descending()), strategy(), config)
    assert rates(grid)[:4] == expected


def test_a_rate_of_some_rounds_is_sent_in_these() -> None:
    grid = AppGrid(descending())
    serve(grid, FedAvg(), on_fit_config_fn=lambda number: {"lr": 0.5} if number == 3 else {})
    assert rates(grid) == [None, None, 0.5, None]


NEEDED = {
    "a schedule": (lambda: FedAvg(LocalSGD(schedule=ExponentialDecay())), None, []),
    "gradients": (AfaCd, None, []),
    "an adapted rate": (lambda: FedHyper(round_bound=10), None, [None, None]),
    "a rate that the strategy would overwrite": (Restoring, {"lr": 0.02}, []),
}


@pytest.mark.parametrize("name", NEEDED)
def test_nothing_is_computed_from_the_default_rate(name: str) -> None:
    strategy, config, before = NEEDED[name]
    with pytest.raises(ConfigError, match=r"^lr_key=lr: .*LocalSGD\(lr="):
        serve(grid := AppGrid(descending()), strategy(), config)
    assert rates(grid) == before
