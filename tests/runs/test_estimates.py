"""The estimate of a single run, on a clock that only the parts of the run advance."""

from __future__ import annotations

import io
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from rich.console import Console
from support.small_runs import flat, small
from support.stored_runs import stopped_command

import fedsim
from fedsim import Classification, LocalSGD, Stop
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.pool import InlinePool
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.estimates.totals import Remaining, add_up
from fedsim.runs.monitoring.progress import LiveProgress, SweepProgress
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.one_byte import OneByte
from fedsim.strategies.scaffold import Scaffold

CLOCK = SimpleNamespace(now=0.0, queued=0.0, steps=0)
"""``queued`` is the work of a GPU that the caller has not waited for."""


@pytest.fixture(autouse=True)
def clock(monkeypatch, tmp_path):
    def read():
        CLOCK.now += 0.002  # the server's work
        return CLOCK.now

    CLOCK.now, CLOCK.queued, CLOCK.steps = 0.0, 0.0, 0
    monkeypatch.setattr("fedsim.runs.estimates.clock.time", SimpleNamespace(perf_counter=read))
    monkeypatch.chdir(tmp_path)


class Timed(InlinePool):
    """A task takes as long as three more steps, and the first two groups have a long warm-up."""

    counter = "now"

    def __init__(self, step=0.02):
        super().__init__()
        self.step, self.groups = step, 0

    def submit(self, tasks):
        self.groups += 1
        seconds = self.step * sum(3 + each.steps for each in tasks) + (20 if self.groups <= 2 else 0)
        vars(CLOCK)[self.counter] += seconds
        CLOCK.steps += sum(each.steps for each in tasks)
        super().submit(tasks)


class Queuing(Timed):
    counter = "queued"


class SlowEvaluation(Classification):
    def evaluate(self, model):
        CLOCK.now += 1.0
        return super().evaluate(model)


def simulate(strategy, stop, pool=None, **more):
    return fedsim.simulate(strategy, small(8, SlowEvaluation), None, pool or Timed(), stop, clients=8, cohort=4, **more)


def real_seconds(*arguments, **more):
    began = CLOCK.now
    run = simulate(*arguments, **more)
    return CLOCK.now - began, run.events["steps"].sum()


@pytest.mark.parametrize(
    ("method", "stop", "spacing"),
    [
        (FedAvg, Stop(rounds=200), {}),
        (FedAvg, Stop(rounds=200), {"eval_every": 150}),
        (FedAvg, Stop(time_limit=600), {"eval_every": 0}),
        (Scaffold, Stop(bytes=700_000), {"eval_every": 5}),
        (FedBuff, Stop(updates=1000), {}),
        (FedBuff, Stop(time_limit=200, rounds=10_000), {"eval_seconds": 2}),
    ],
)
def test_the_estimate_is_the_real_time_for_each_kind_of_budget(method, stop, spacing):
    forecast = simulate(method(local=LocalSGD(steps=10)), stop, estimate=True, **spacing)
    trained = CLOCK.steps
    seconds, steps = real_seconds(method(local=LocalSGD(steps=10)), stop, **spacing)
    assert forecast.seconds == pytest.approx(seconds, rel=0.1)
    assert forecast.estimate.total.steps == pytest.approx(steps, rel=0.1)
    assert trained < steps / 10


@pytest.mark.parametrize("rounds", [2, 20])
def test_long_tasks_are_shortened_and_their_fixed_time_is_counted_once(rounds):
    def arguments():
        return FedAvg(local=LocalSGD(steps=200)), Stop(rounds=rounds), Timed(step=0.06)

    forecast = simulate(*arguments(), estimate=True)
    assert CLOCK.steps < 200
    assert forecast.estimate.total.steps == rounds * 4 * 200
    assert forecast.seconds == pytest.approx(real_seconds(*arguments())[0], rel=0.1)


def test_a_rule_that_sends_a_number_for_each_step_is_not_shortened():
    arguments = OneByte(directions=20), small(4), None, Timed(), Stop(rounds=90)
    estimate = fedsim.simulate(*arguments, clients=4, estimate=True).estimate
    assert (estimate.bound, estimate.total.steps) == ("", 90 * 4 * 20)


def test_the_clock_is_read_after_a_gpu_has_finished(monkeypatch):
    def synchronize(_):
        CLOCK.now, CLOCK.queued = CLOCK.now + CLOCK.queued, 0.0

    seconds, _ = real_seconds(FedAvg(local=LocalSGD(steps=10)), Stop(rounds=100), eval_every=0)
    monkeypatch.setattr("fedsim.runs.estimates.clock.uses_gpu", lambda _: True)
    monkeypatch.setattr(torch.cuda, "synchronize", synchronize)
    forecast = simulate(FedAvg(local=LocalSGD(steps=10)), Stop(rounds=100), Queuing(), eval_every=0, estimate=True)
    assert forecast.seconds == pytest.approx(seconds, rel=0.1)


def test_a_target_gives_an_upper_bound_and_patience_alone_a_lower_one(capsys):
    with_target = simulate(FedAvg(local=LocalSGD(steps=10)), Stop(rounds=50, target=0.01), estimate=True).estimate
    assert (with_target.bound, with_target.total.steps) == ("at most", 50 * 4 * 10)
    assert "upper bound, because target may end runs early" in capsys.readouterr().out
    patient = simulate(FedAvg(local=LocalSGD(steps=10)), Stop(patience=7), eval_every=2, estimate=True).estimate
    assert (patient.bound, patient.total.steps) == ("at least", 14 * 4 * 10)


def test_the_arguments_give_the_same_run_afterwards_and_nothing_is_written():
    def arguments():
        return {"strategy": Scaffold(), "problem": small(), "pool": Timed(), "stop": Stop(rounds=30), "clients": 8}

    used, seen = arguments() | {"system": fedsim.System()}, []
    fedsim.simulate(**used, out="run", observer=seen.append, estimate=True)
    assert not seen
    assert not list(Path().iterdir())
    assert flat(fedsim.simulate(**used)).equal(flat(fedsim.simulate(**arguments())))


def test_an_error_of_the_training_is_reported():
    class Broken(LocalSGD):
        def direction(self, *arguments):
            raise ValueError("broken rule")

    with pytest.raises(FedsimError, match="broken rule"):
        simulate(FedAvg(local=Broken()), Stop(rounds=5), estimate=True)


def test_the_command_counts_what_is_left_of_a_stored_run(capsys):
    def stop(sim):
        if sim.round == 6:
            signal.raise_signal(signal.SIGTERM)

    def estimated(*more):
        capsys.readouterr()
        assert main(["run", *words.split(), "--estimate", *more]) == 0
        return capsys.readouterr().out

    words = "problem=quadratic clients=2 cohort=2 local.steps=5 rounds=10 out=run"
    assert "total 1 100 " in " ".join(estimated().split())
    stopped_command(words, stop)
    assert "total 1 40 " in " ".join(estimated().split())
    assert "total 1 100 " in " ".join(estimated("overwrite=true").split())
    assert main(["run", *words.split()]) == 0
    assert "no run remains" in estimated()
    with pytest.raises(ConfigError, match="exists already"):
        simulate(FedAvg(), Stop(rounds=1), out="run", estimate=True)


def test_stages_wait_for_each_other_and_runs_at_a_time_share_the_memory():
    long, short = RunCost(100, 90, 10, 5, files=1, checkpoints=20), RunCost(10, 30, 10, 3, files=1, checkpoints=8)
    runs = [Remaining("A", long), Remaining("B", short), Remaining("B", short), Remaining("A", long, 0.5, stage=1)]
    estimate = add_up(runs, at_once=2, methods=["Done"], checks=4)
    assert estimate.total == (4, 170, 4 + 90 + 50, 5 + 3, 0, 4 + 20 + 8)
    assert [each.runs for each in estimate.methods.values()] == [0, 2, 2]
    assert [each.seconds for each in estimate.methods.values()] == pytest.approx([0, 0.7 * 144, 0.3 * 144])


@pytest.fixture
def lines(monkeypatch):
    fake = SimpleNamespace(monotonic=lambda: CLOCK.now)
    for module in ("progress", "pace"):
        monkeypatch.setattr(f"fedsim.runs.monitoring.{module}.time", fake)
    return io.StringIO()


def test_the_progress_line_has_an_estimate_after_two_rounds_and_then_forgets_the_warm_up(lines):
    progress, shown = LiveProgress("run", Console(file=lines)), {}

    def observe(sim):
        progress(sim)
        shown[sim.round] = lines.getvalue()

    # A round takes 4 * 13 * 1.25 = 65 s, and the first two have 20 s more.
    simulate(FedAvg(local=LocalSGD(steps=10)), Stop(rounds=11), Timed(step=1.25), eval_every=0, observer=observe)
    assert "left" not in shown[1]
    assert f"about {9 * 85 / 60:.1f} min left" in shown[2]
    assert f"about {7 * 65 / 60:.1f} min left" in shown[4]


def test_rounds_whose_tasks_were_trained_earlier_do_not_shorten_the_estimate(lines):
    progress = LiveProgress("run", Console(file=lines))
    problem, stop, paces = small(40), Stop(rounds=60), []

    def observe(sim):
        progress(sim)
        paces.append(progress._pace.seconds)

    strategy = FedBuff(local=LocalSGD(steps=10), buffer_size=2, concurrency=40)
    fedsim.simulate(strategy, problem, None, Timed(step=1), stop, clients=40, cohort=2, observer=observe)
    assert min(filter(None, paces)) > 0.5 * 120 * 13


@pytest.mark.parametrize(("share", "after"), [(1.0, "then 6.0 h"), (0.25, "then more tuning, and 24.0 h")])
def test_a_sweep_prints_its_first_estimate_without_waiting_for_the_next_line(lines, share, after):
    screen = SweepProgress("tuning", 10, Console(file=lines))
    screen.final_runs, screen.budget_share = 3, share
    screen.start("a")
    screen.start("b")
    CLOCK.now = 12.0
    screen.update("a", 0.0, "")
    CLOCK.now = 20.0
    screen.update("a", 0.002, "", 4 * 3600.0)
    first, second = lines.getvalue().splitlines()
    assert "left" not in first
    assert second.endswith(f"about 20.0 h left · {after} for 3 final runs")
