"""Runs on lazy and augmented data have the same hash after a resume and on Ray."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import manual

import fedsim
from fedsim.data import Dataset, Iid
from fedsim.problems.models import Mlp
from fedsim.strategies.fedbuff import FedBuff


def simulate(**more: Any) -> fedsim.Run:
    class Noisy:  # defined here, so that Ray sends the class to its workers
        def __len__(self) -> int:
            return 60

        def __getitem__(self, at: int) -> tuple[torch.Tensor, int]:
            return torch.randn(1, 8, 8) + np.random.rand() + at % 2, at % 2

    data = Dataset.from_examples(Noisy(), augment=["crop", "flip"])
    problem = fedsim.Classification(data, Mlp(4, batch_norm=True), Iid())
    strategy = FedBuff(fedsim.LocalSGD(0.05, 4, steps=2), buffer_size=2)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=4, cohort=3, **more)


def test_a_resumed_run_has_the_same_hash(tmp_path: Path) -> None:
    def stop(sim: Any) -> None:
        if sim.version >= 3:
            raise ZeroDivisionError

    schedule = fedsim.CheckpointSchedule(seconds=None, events=1)
    with pytest.raises(ZeroDivisionError):
        simulate(out=tmp_path / "run", checkpoint=schedule, observer=stop)
    resumed = simulate(out=tmp_path / "run", checkpoint=schedule, resume=True)
    assert resumed.manifest["model_sha256"] == simulate().manifest["model_sha256"]


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_gives_the_same_hash() -> None:
    from fedsim.pool.ray import RayPool

    assert simulate(pool=RayPool(2)).manifest["model_sha256"] == simulate().manifest["model_sha256"]


def test_the_example_in_the_docs_learns(capsys: pytest.CaptureFixture[str]) -> None:
    code = manual.snippet_with("def collate", "docs/how-to/images.md").text
    with torch.random.fork_rng():
        torch.manual_seed(0)
        exec(compile(code, "batches", "exec"), {"__name__": __name__})
    assert float(capsys.readouterr().out) == 1
