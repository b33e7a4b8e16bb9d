"""A run is freed as soon as its caller drops it, without the garbage collector."""

from __future__ import annotations

import gc
import signal
import weakref
from collections.abc import Callable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
import torch
from support import every_strategy

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import Interrupted, TaskError
from fedsim.simulation.engine import Simulation
from fedsim.simulation.tasks.lifecycle import Lifecycle
from fedsim.strategies.fedavg import FedAvg

PARTS = ("problem", "strategy", "pool", "system", "channel", "current")
SMALL = {"stop": fedsim.Stop(updates=9), "clients": 4, "cohort": 4}
DIGITS = "data=digits partition=iid clients=6 cohort=3 local.steps=2 rounds=2"

Alive = Callable[[], set[str]]


@pytest.fixture
def alive(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Alive]:
    """Turns the collector off. Returns the names of the parts of all runs since that are still in memory."""
    references: list[tuple[str, weakref.ref[Any]]] = []
    construct, close = Simulation.__init__, Lifecycle._close

    def constructed(sim: Simulation, *arguments: Any, **keywords: Any) -> None:
        construct(sim, *arguments, **keywords)
        references.extend((name, weakref.ref(getattr(sim, name))) for name in PARTS)
        references.append(("simulation", weakref.ref(sim)))

    def closed(tasks: Lifecycle, task: Any, *arguments: Any) -> None:
        if task.input is not None:
            references.append(("the input of a task", weakref.ref(task.input.start)))
        close(tasks, task, *arguments)

    def names() -> set[str]:
        assert references
        return {name for name, reference in references if reference() is not None}

    monkeypatch.setattr(Simulation, "__init__", constructed)
    monkeypatch.setattr(Lifecycle, "_close", closed)
    monkeypatch.chdir(tmp_path)
    gc.disable()
    yield names
    gc.enable()


def test_a_result_does_not_hold_the_data_of_its_run(alive: Alive) -> None:
    run = fedsim.simulate(FedAvg(), fedsim.Quadratic(), progress=True, **SMALL)
    assert run.summary["updates"] == 9
    assert alive() == set()


def test_an_observer_can_keep_the_simulation_and_read_it_later(alive: Alive) -> None:
    kept: list[Simulation] = []
    run = fedsim.simulate(FedAvg(), fedsim.Quadratic(), observer=kept.append, **SMALL)
    assert kept[0].evaluation.progress()[5:7] == (run.summary["up_bytes"], run.summary["down_bytes"])
    assert "simulation" in alive()
    kept.clear()
    assert alive() == set()


@pytest.mark.parametrize("part", ["evaluation", "tasks", "links", "tasks.preparation"])
def test_an_observer_can_keep_a_part_and_read_it_later(part: str, alive: Alive) -> None:
    kept: list[Any] = []
    run = fedsim.simulate(
        FedAvg(), fedsim.Quadratic(), observer=lambda sim: kept.append(attrgetter(part)(sim)), **SMALL
    )
    assert kept[0].sim.evaluation.progress()[5:7] == (run.summary["up_bytes"], run.summary["down_bytes"])
    kept = [kept[0].sim.tasks]  # taken after the run
    assert kept[0].bytes_moved() == (run.summary["down_bytes"], run.summary["up_bytes"])
    kept.clear()
    assert alive() == set()


@pytest.mark.parametrize("name", [*every_strategy.NAMES, *every_strategy.SMALLEST])
def test_every_strategy(name: str, alive: Alive) -> None:
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports parts of torch that keep their callers' frames
    usual = ["problem=quadratic", "clients=6", "cohort=3"]
    if name == "hierfavg":
        usual.append("edges.count=2")
    every_strategy.run(name, *every_strategy.SMALLEST.get(name, usual), "rounds=2", out=Path("run"))
    assert alive() == set()


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=fedbuff costs=energy costs.train_watts=3 edges.count=2",
        "strategy=fedbuff network.server_in=0.1 network.server_out=0.1 compute.server_update=0.1",
        "strategy=fedbuff selection=power_of_choice network.server_in=0.1",
        "strategy=scaffold checkpoint.client_gigabytes=0.0001 checkpoint.keep_final=true",
        "privacy=examples privacy.noise_multiplier=2",
        "privacy=gaussian strategy.weighting=uniform privacy.epsilon=4",
        "compression=topk attack=sign_flip availability=markov faults=dropout eval_seconds=0.1",
        "local=ditto problem.client_test=0.2 checkpoint.own_models=true",
        "model=cnn problem.private=head problem.client_test=0.2",
    ],
)
def test_the_options_of_the_command_line(settings: str, alive: Alive) -> None:
    assert main(f"run {DIGITS} {settings} out=run".split()) == 0
    assert alive() == set()


class Raises(fedsim.LocalSGD):
    def finish(self, ctx: fedsim.Context, x: Any) -> Any:
        if min(ctx.clients) < 2:
            raise ValueError("not here")
        return super().finish(ctx, x)


def test_a_run_whose_clients_raise(alive: Alive) -> None:
    with pytest.raises(TaskError) as caught:
        fedsim.simulate(FedAvg(Raises()), fedsim.Quadratic(), out="run", **SMALL)
    assert isinstance(caught.value.__cause__.__cause__, ValueError)
    del caught
    assert alive() == set()


def test_a_run_that_is_interrupted_rejected_and_resumed(alive: Alive) -> None:
    def interrupt(sim: Simulation) -> None:
        if sim.updates:
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(Interrupted):
        fedsim.simulate(FedAvg(), fedsim.Quadratic(), out="run", observer=interrupt, **SMALL)
    assert alive() == set()
    with pytest.raises(fedsim.ConfigError, match="exists already"):
        fedsim.simulate(FedAvg(), fedsim.Quadratic(), out="run", **SMALL)
    assert alive() == set()
    fedsim.simulate(FedAvg(), fedsim.Quadratic(), out="run", resume=True, **SMALL)
    assert alive() == set()


def test_the_runs_that_a_sweep_prepares_in_its_own_process(alive: Alive) -> None:
    assert main(f"run -m -j 1 {DIGITS} strategy=fedavg,fedbuff out=sweep".split()) == 0
    assert alive() == set()


def test_runs_with_flower(alive: Alive, tmp_path: Path) -> None:
    from flwr.serverapp.strategy import FedAvg as FlowerFedAvg
    from support import app_grid, flower_apps, grids

    grids.deployed(grids.grid_of(tmp_path, "rounds=2"))
    assert alive() == set()
    app_grid.AppGrid(app_grid.descending()).serve(FedAvg())
    assert alive() == set()
    for rounds in (1, 100):  # the limit ends the run, or the app does
        flower_apps.flower(flower_apps.starting(lambda: FlowerFedAvg(fraction_evaluate=0)), stop=fedsim.Stop(rounds))
        assert alive() == set()
