"""Ray workers read the examples in the object store, and hold no copy."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import ray
from support import hashes

import fedsim
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

pytestmark = [pytest.mark.xdist_group("ray"), pytest.mark.usefixtures("cluster", "no_task_is_short")]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_worker_trains_on_shared_examples_and_gets_the_same_bits() -> None:
    def in_shared_memory(worker: Any) -> list[bool]:  # a local function travels by value
        trainer = worker._trainer
        examples = [trainer.problem.train_x, trainer.problem.test_x]
        examples += [engine._inputs if engine.name == "C" else engine.inputs for engine in trainer.engines]
        maps = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
        shared = [range(*(int(end, 16) for end in span.split("-"))) for span, mode, *_ in maps if mode.endswith("s")]
        return [any(each.data_ptr() in span for span in shared) for each in examples]

    found: list[bool] = []

    def probe(sim: Any) -> None:
        if sim.round == 1 and not found:
            found.extend(ray.get(sim.pool._handles[0].actor.__ray_call__.remote(in_shared_memory)))

    def go(pool: Pool, **options: Any) -> fedsim.Run:
        strategy, stop = FedAvg(fedsim.LocalSGD(steps=2)), fedsim.Stop(rounds=2)
        return fedsim.simulate(strategy, pool=pool, stop=stop, clients=8, cohort=4, **options)

    assert hashes(go(RayPool(1), observer=probe)) == hashes(go(InlinePool()))
    assert len(found) >= 3
    assert all(found)
