"""``run.log`` says where the wall time of a run went. The clock of these tests moves only when they move it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import fedsim
from fedsim.pool import InlinePool
from fedsim.pool.base import WorkerTimes
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.strategies.fedavg import FedAvg


class WithWorkers(InlinePool):
    trains_in_background = True  # evaluations are then made while the run waits for a result

    def _worker_times(self):
        return WorkerTimes(4, training=1800.0, evaluation_delay=7.0, start_delay=200.0)


@pytest.mark.parametrize("kind", [InlinePool, WithWorkers])
def test_each_second_counts_once_for_the_part_that_took_it(kind, tmp_path, monkeypatch):
    spent = dict.fromkeys(["training", "evaluation", "server", "checkpoints"], 0.0)
    monkeypatch.setattr(
        "fedsim.simulation.state.stopwatch.time", SimpleNamespace(perf_counter=lambda: sum(spent.values()))
    )

    def slow(cls, method, part, seconds):
        original = getattr(cls, method)

        def slowly(*given):
            spent[part] += seconds
            return original(*given)

        monkeypatch.setattr(cls, method, slowly)

    slow(InlinePool, "submit", "training", 100.0)
    slow(fedsim.Quadratic, "evaluate", "evaluation", 10.0)
    slow(FedAvg, "aggregate", "server", 1.0)
    slow(CheckpointFolder, "write", "checkpoints", 0.1)
    fedsim.simulate(
        FedAvg(), fedsim.Quadratic(), pool=kind(), stop=fedsim.Stop(rounds=5), clients=4, cohort=2,
        out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(None, 3),
    )  # fmt: skip
    (line,) = [each for each in (tmp_path / "run/run.log").read_text().splitlines() if "wall time" in each]
    total = sum(spent.values())
    assert all(spent.values())
    if kind is WithWorkers:
        spent = {"start of workers": 200} | spent
        spent |= {"training": spent["training"] + 7 - 200, "evaluation": spent["evaluation"] - 7}
    assert f"wall time {total:.1f} s: " + ", ".join(f"{part} {each:.1f} s" for part, each in spent.items()) in line
    usage = "no workers" if kind is InlinePool else f"{1800 / (total - 200):.1f} of 4 workers were training on average"
    assert line.endswith(f"; {usage}")
