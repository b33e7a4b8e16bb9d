"""Ray's workers get the GPUs that the user meant. The GPUs are only declared, so no test computes on one."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.clusters import in_namespaces

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.pool import ray_worker
from fedsim.pool.ray import RayPool
from fedsim.pool.ray_actors import Actors

pytestmark = pytest.mark.xdist_group("ray")


def resources(nodes: list[tuple[int, int]], **settings: Any) -> tuple[int, float]:
    """Return the workers and their share on nodes with these numbers of cores and GPUs."""
    total = {"CPU": sum(cores for cores, _ in nodes), "GPU": sum(gpus for _, gpus in nodes)}
    each = [{"CPU": cores, "GPU": gpus} for cores, gpus in nodes]
    return RayPool(**{"device": "cuda"} | settings).worker_resources(total, each)


@pytest.mark.parametrize(
    ("nodes", "share", "workers"),
    [
        ([(8, 1)], 0.5, 2),
        ([(8, 4)], 0.6, 4),
        ([(8, 2)], 0.3, 6),
        ([(8, 1)], 1 / 3, 3),
        ([(8, 5)], 2, 2),
        ([(8, 3), (8, 3)], 2, 2),
        ([(3, 2), (64, 0)], 0.25, 3),
    ],
)
def test_a_share_starts_as_many_workers_as_fit_and_no_more(nodes: list[Any], share: float, workers: int) -> None:
    assert resources(nodes, gpus_per_worker=share) == (workers, share)
    assert resources(nodes, gpus_per_worker=share, device="cpu") == (workers, share)
    assert resources(nodes, gpus_per_worker=share, workers=workers) == (workers, share)
    with pytest.raises(fedsim.ConfigError, match=rf"^pool\.\w+=.*; use at most pool.workers={workers}, or a smaller"):
        resources(nodes, gpus_per_worker=share, workers=workers + 1)


def test_workers_need_their_core_on_the_node_of_their_gpu() -> None:
    assert resources([(2, 4), (64, 0)]) == (2, 1.0)
    with pytest.raises(fedsim.ConfigError, match=r"^pool.workers=3: each needs a core and .* has room for 2;"):
        resources([(2, 4), (64, 0)], workers=3)


def test_a_share_that_ray_cannot_give_is_refused() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"^pool.gpus_per_worker=2: one worker does not fit, Ray has 1;"):
        resources([(8, 1)], gpus_per_worker=2)
    with pytest.raises(fedsim.ConfigError, match=r"^gpus_per_worker=1e-05: must be at least 0.0001"):
        RayPool(device="cuda", gpus_per_worker=1e-5)


def test_a_share_is_part_of_a_run_if_it_decides_the_number_of_workers() -> None:
    def identities(workers: int | None) -> list[dict[str, Any]]:
        return [RayPool(workers, gpus_per_worker=share, device="cuda").identity() for share in (0.25, 0.5)]

    assert identities(None)[0] != identities(None)[1]
    assert identities(2)[0] == identities(2)[1]


def test_graphs_and_thread_safe_reach_the_trainer_of_a_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    given, problem = [], fedsim.Quadratic()
    monkeypatch.setattr(
        ray_worker, "trainer_for", lambda *_, flags: given.append((flags.thread_safe, flags.graphs)) or Mock()
    )
    problem.prepare(2, Randomness(0))
    for settings in ({"graphs": True}, {"thread_safe": True, "graphs": True}, {}):
        actors = Actors(None, RayPool(device="cuda", **settings), False)
        actors.prepare(problem, {"train": fedsim.LocalSGD()}, Randomness(0))
        ray_worker.Worker(actors._packed[0], "auto", None, **actors._surroundings)
    assert given == [(False, True), (True, True), (False, False)]
    for settings in ({}, {"device": "cuda", "graphs": False}):
        with pytest.raises(fedsim.ConfigError, match=r"^thread_safe=true: has no effect .*; leave it out$"):
            RayPool(thread_safe=True, **settings)


DECLARED = """
from collections import Counter
import pytest, torch, fedsim
from fedsim.pool.connection import import_ray, without_dashboard
from fedsim.pool.ray import RayPool

def seen_by_workers(placement):
    class Probe:
        def gpus(self):
            return os.environ.get("CUDA_VISIBLE_DEVICES")

    actors = [ray.remote(Probe).options(**placement.options(each)).remote() for each in range(placement.workers)]
    seen = ray.get([each.gpus.remote() for each in actors], timeout=300)
    for each in actors:
        ray.kill(each)
    placement.release()
    return seen
"""

RUNNING_RAY = """
import ray
os.environ["CUDA_VISIBLE_DEVICES"] = "4,5,6,7"
os.environ.pop("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", None)
with without_dashboard():
    ray.init(address="local", num_cpus=6, num_gpus=4, include_dashboard=False, object_store_memory=10**8)
import_ray()
seen = lambda **settings: seen_by_workers(RayPool(**settings)._placement(ray))

assert sorted(Counter(seen(workers=6, device="cuda")).values()) == [1, 1, 2, 2]
assert sorted(Counter(seen(gpus_per_worker=0.25, device="cuda")).values()) == [1, 1, 2, 2]  # cores are the limit

torch.cuda.device_count = lambda: 0
assert seen(device="cuda:1") == ["4,5,6,7"]
with pytest.raises(fedsim.ConfigError, match="^pool.device=cuda:4: no node of Ray has this GPU"):
    seen(device="cuda:4")
os.environ["CUDA_VISIBLE_DEVICES"], torch.cuda.device_count = "7,2", lambda: 2
assert seen(device="cuda:1", workers=2) == ["7,2", "7,2"]
"""


def test_a_running_ray_gives_an_even_share_or_the_named_gpu(tmp_path: Path) -> None:
    in_namespaces(DECLARED + RUNNING_RAY, tmp_path)


WHOLE_RUN = """
import signal
from fedsim.pool.connection import connect

ray = import_ray()
pool, handlers = RayPool(gpus_per_worker=0.25), set()

def note(fed):
    asked = (each.actor.__ray_call__.remote(lambda _: str(signal.getsignal(signal.SIGTERM))) for each in pool._handles)
    handlers.update(ray.get(list(asked)))

os.environ["SLURM_CPUS_PER_TASK"] = "1"
with connect(ray, None, 2, gpus=2):
    fedsim.simulate(fedsim.Asynchronous(), fedsim.Quadratic(), pool=pool, stop=fedsim.Stop(rounds=1), observer=note)
    assert handlers == {str(signal.SIG_DFL)}
    assert [each["state"] for each in ray.util.placement_group_table().values()] == ["REMOVED"] * 2
"""


def test_a_run_frees_its_gpus_without_a_traceback_of_a_worker(tmp_path: Path) -> None:
    in_namespaces(DECLARED + WHOLE_RUN, tmp_path)


PRIVATE_RAY = """
ray = import_ray()
os.environ["CUDA_VISIBLE_DEVICES"], torch.cuda.device_count = "MIG-a,MIG-b", lambda: 1
os.environ["SLURM_CPUS_PER_TASK"] = "1"
pool = RayPool(device="cuda", gpus_per_worker=0.5)
with pool._connect(ray):
    assert sorted(seen_by_workers(pool._placement(ray))) == ["MIG-a", "MIG-a", "MIG-b", "MIG-b"]
"""


def test_a_private_ray_fills_all_slices_whatever_the_cores(tmp_path: Path) -> None:
    in_namespaces(DECLARED + PRIVATE_RAY, tmp_path)


@pytest.mark.parametrize(
    ("settings", "of_sweep", "lost", "sizes"),
    [
        ({}, 0, 0, [6, 6]),
        ({}, 4, 0, [3, 3, 3, 3]),  # as if it had all four GPUs
        ({"gpus_per_worker": 0.5}, 3, 0, [2] * 6),
        ({"workers": 3}, 4, 2, [4, 4, 4]),
    ],
)
def test_groups_depend_neither_on_the_share_of_a_sweep_nor_on_lost_workers(
    settings: dict[str, Any], of_sweep: int, lost: int, sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    class SubmittedError(Exception):
        pass

    def start(actors: Actors, placement: Any) -> None:
        actors.handles = [None] * (placement.workers - lost)

    def poll(pool: RayPool) -> None:
        found.extend(len(group.tasks) for group in pool._queue.formed)
        raise SubmittedError

    found: list[int] = []
    without_ray: dict[str, Callable[..., Any]] = {
        "RayPool._connect": lambda pool, _: pool._connection,
        "resources_of_nodes": lambda _: [{"CPU": 8, "GPU": 2}],
        "Placement.spread_over": lambda *_: None,
        "gpus_of_sweep": lambda: of_sweep,
        "Actors.start": start,
        "Actors.stop": lambda _: None,
        "RayPool._poll": poll,
    }
    for name, function in without_ray.items():
        monkeypatch.setattr(f"fedsim.pool.ray.{name}", function)
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    with pytest.raises(SubmittedError):
        fedsim.simulate(fedsim.Asynchronous(), pool=RayPool(device="cuda", **settings), clients=12, cohort=12)
    assert found == sizes
