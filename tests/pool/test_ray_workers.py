"""Ray workers start late, die and fail to start, and results stay the same."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import ray
import torch
from support import checked, task_input, wait_until
from support.clusters import kill_workers

import fedsim
from fedsim.devices import Faults
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.pool.ray_worker import Worker, WorkerInfo
from fedsim.pool.transport import Parts, Places, Region, RegionAddress
from fedsim.strategies.fedbuff import FedBuff

pytestmark = [pytest.mark.xdist_group("ray"), pytest.mark.usefixtures("cluster", "no_task_is_short")]


def hold_cores(count: int) -> Any:
    """An actor that holds cores which workers need."""

    class Holder:  # a local class travels by value: workers cannot import this file
        def ready(self) -> None: ...

    actor = ray.remote(Holder).options(num_cpus=count).remote()
    ray.get(actor.ready.remote())
    return actor


def used(pool: Pool) -> list[int]:
    """The numbers of the workers that have started."""
    return [number for kind in pool.description()["workers"] for number in kind["workers"]]


def test_a_worker_without_a_core_does_not_delay_the_others(opened: Callable[..., RayPool]) -> None:
    taken = hold_cores(2)
    pool = opened(workers=3, group=1)
    pool.submit([task_input(task) for task in range(6)])
    assert [checked(pool.result(task)).steps for task in range(6)] == [1] * 6
    assert len(used(pool)) == 1
    ray.kill(taken)

    def all_started() -> bool:
        pool.submit([task_input(6)])
        return checked(pool.result(6)).steps == 1 and len(used(pool)) == 3

    wait_until(all_started)
    assert pool.restarts == 0


def test_a_busy_cluster_is_waited_for_with_a_warning(
    caplog: pytest.LogCaptureFixture, opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.pool.ray_actors.QUIET_SECONDS", 0.5)
    monkeypatch.setattr("fedsim.pool.ray_actors.NO_ROOM_SECONDS", 0.3)
    monkeypatch.setattr("fedsim.pool.ray_actors.CHECK_SECONDS", 0.2)
    taken = hold_cores(3)
    pool = opened(workers=2)
    pool.submit([task_input(0)])
    threading.Timer(1.5, ray.kill, [taken]).start()
    with caplog.at_level("WARNING", "fedsim"):
        assert checked(pool.result(0)).steps == 1
    assert "2 workers wait for a core each, Ray has 0 free" in caplog.text


def test_a_run_ends_if_no_node_can_run_a_worker(
    opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.pool.ray_actors.NO_ROOM_SECONDS", 0.3)
    monkeypatch.setattr("fedsim.pool.ray_actors.CHECK_SECONDS", 0.2)
    taken, nodes = hold_cores(3), ray.nodes()
    pool = opened(workers=1)
    monkeypatch.setattr(ray, "nodes", lambda: [{**node, "Alive": False} for node in nodes])
    pool.submit([task_input(0)])
    with pytest.raises(fedsim.SimulationError, match=r"all Ray workers are lost, and for \d+ s no node had a core"):
        pool.result(0)
    ray.kill(taken)


def run(pool: Pool, observer: Callable[[fedsim.Federation], None] | None = None) -> tuple[str, str]:
    done = fedsim.simulate(
        FedBuff(fedsim.LocalSGD(momentum=0.5, steps=3)), fedsim.Classification(),
        fedsim.System(LognormalCompute(), ConstantNetwork(), faults=Faults(dropout=0.2)), pool, fedsim.Stop(rounds=12),
        clients=20, cohort=6, eval_every=12, observer=observer,
    )  # fmt: skip
    return done.manifest["model_sha256"], done.manifest["events_sha256"]


def test_a_killed_worker_costs_repeated_tasks_only(caplog: pytest.LogCaptureFixture) -> None:
    pool, killed = RayPool(1, group=1), []

    def kill_one(fed: fedsim.Federation) -> None:
        if fed.round == 2 and not killed:
            assert pool._worker_times().start_delay > 0
            killed.extend(kill_workers(pool))

    with caplog.at_level("WARNING", "fedsim"):
        assert run(pool, kill_one) == run(InlinePool())
    assert len(killed) == pool.restarts == 1
    assert "they are trained again: ActorDiedError" in caplog.text


def test_a_worker_that_cannot_start_ends_the_run(
    opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Stillborn:
        def __init__(self, *given: object, **named: object) -> None:
            raise OSError("no such library")

        def info(self, address: object) -> None: ...

    monkeypatch.setattr("fedsim.pool.ray_actors.Worker", Stillborn)
    pool = opened(workers=1)
    pool.submit([task_input(0)])
    with pytest.raises(fedsim.SimulationError, match="Ray worker 0 cannot be started: "):
        pool.result(0)


def test_an_error_in_the_worker_itself_ends_the_run_and_names_the_tasks(
    opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Failing(Worker):
        def info(self, address: RegionAddress | None) -> WorkerInfo:
            self._trainer = None  # type: ignore[assignment]
            return super().info(address)

    monkeypatch.setattr("fedsim.pool.ray_actors.Worker", Failing)
    pool = opened(workers=1)
    pool.submit([task_input(0)])
    with pytest.raises(fedsim.SimulationError, match="failed on clients 0, tasks 0: AttributeError: 'NoneType' object"):
        pool.result(0)


def test_results_come_back_if_shared_memory_is_full(
    opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Full(Region):  # a local class travels by value: workers cannot import this file
        def write(self, parts: Parts) -> Places:
            raise OSError("no space left")

    class WithoutRoom(Worker):
        def train_in_region(self, address: RegionAddress, places: Places) -> Places | Parts:
            self._regions[address] = Full(address)
            return super().train_in_region(address, places)

    monkeypatch.setattr("fedsim.pool.ray_actors.Worker", WithoutRoom)
    pool = opened(workers=1)
    pool.submit([task_input(0)])
    assert checked(pool.result(0)).steps == 1
    monkeypatch.setattr(Region, "write", Full.write)  # nor has the driver
    pool.submit([task_input(1)])
    assert checked(pool.result(1)).steps == 1
    assert pool.restarts == 0


@pytest.mark.usefixtures("far")
def test_finished_tasks_leave_no_tensor_behind(opened: Callable[..., RayPool]) -> None:
    """Ray's object store holds a large tensor for as long as the tensor itself exists."""
    pool = opened(Echo(), workers=1)
    large = torch.ones(10**5)
    released = weakref.ref(large)
    pool.submit([task_input(0, message={"large": large}), task_input(1, message={"large": large})])
    pool.forget(1)
    assert torch.equal(checked(pool.result(0)).payload["large"], large)
    del large
    wait_until(lambda: released() is None)


class Echo(fedsim.LocalSGD):
    """Uploads the message it was sent."""

    def run(self, ctx: fedsim.Context) -> dict[str, torch.Tensor]:
        return dict(ctx.message)
