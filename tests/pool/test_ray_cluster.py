"""The Ray pool and the Ray around it: starting, joining and leaving one, clusters of two nodes, lost nodes."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.cluster_utils import Cluster
from support import wait_until

import fedsim
from fedsim.devices import Faults
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.pool import InlinePool, Pool
from fedsim.pool.connection import without_dashboard
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

STRATEGIES = {"fedavg": FedAvg, "fedbuff": FedBuff, "fedasync": FedAsync}


pytestmark = pytest.mark.usefixtures("no_task_is_short")


class Noting(fedsim.LocalSGD):
    """Creates a file named after each Ray node it runs on, and takes a while."""

    def __init__(self, folder: Path, seconds: float = 0.0) -> None:
        super().__init__(momentum=0.9, steps=3)
        self.folder, self.seconds = str(folder), seconds

    def begin(self, ctx: fedsim.Context) -> None:
        if ray.is_initialized():
            Path(self.folder, ray.get_runtime_context().get_node_id()).touch()
        time.sleep(self.seconds)


class AllThere(RayPool):
    """Waits for all workers before the run begins, so that each of them has a share of it."""

    def open(self, *given: Any) -> None:
        super().open(*given)
        ray.wait([each.start_report for each in self._handles], num_returns=len(self._handles))


def run(pool: Pool, strategy: str, rule: fedsim.LocalSGD | None = None, rounds: int = 3) -> tuple[str, str]:
    """Hashes of model and events of a run with momentum, drop-outs and limited bandwidth."""
    done = fedsim.simulate(
        STRATEGIES[strategy](rule or fedsim.LocalSGD(momentum=0.9, steps=3)),
        fedsim.Classification(),
        fedsim.System(LognormalCompute(), ConstantNetwork(down=2.0, up=0.5), faults=Faults(dropout=0.2)),
        pool,
        fedsim.Stop(rounds=rounds),
        clients=30,
        cohort=12,
        eval_every=rounds,
    )
    return done.manifest["model_sha256"], done.manifest["events_sha256"]


# ---- starting, joining and leaving ---------------------------------------------------------------


@pytest.mark.xdist_group("ray")
def test_a_pool_stops_the_ray_it_started_even_after_an_error(tmp_path: Path) -> None:
    """With a strategy from the user's own folder, which no worker could import."""
    (tmp_path / "own.py").write_text(
        textwrap.dedent("""
        from fedsim import Asynchronous, LocalSGD

        class OwnRule(LocalSGD):
            def direction(self, ctx, x, batch):
                if self.lr == 0.5:
                    raise RuntimeError("on purpose")
                return 2 * super().direction(ctx, x, batch)

        class Own(Asynchronous):
            def on_reply(self, fed, reply):
                fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])
        """)
    )
    (tmp_path / "main.py").write_text(
        textwrap.dedent("""
        import ray, fedsim
        from fedsim.pool import InlinePool
        from fedsim.pool.ray import RayPool
        from own import Own, OwnRule

        if __name__ == "__main__":
            def go(pool, lr=0.1):
                stop = fedsim.Stop(updates=30)
                return fedsim.simulate(Own(OwnRule(lr=lr)), fedsim.Quadratic(), stop=stop, pool=pool).manifest

            assert go(RayPool(1))["model_sha256"] == go(InlinePool())["model_sha256"]
            assert not ray.is_initialized()
            try:
                go(RayPool(1), lr=0.5)
            except fedsim.SimulationError as error:
                assert "on purpose" in str(error)
            assert not ray.is_initialized()
            print("done")
        """)
    )
    long = tmp_path / ("t" * 100)  # as schedulers give to jobs
    long.mkdir()
    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=600,
        env=os.environ | {"TMPDIR": str(long)},
    )  # fmt: skip
    assert done.stdout.strip().endswith("done"), done.stdout + done.stderr


@pytest.mark.xdist_group("ray")
def test_work_that_is_left_over_is_dropped_in_silence_and_the_users_own_ray_goes_on(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(
        textwrap.dedent("""
        import time
        import ray, fedsim
        from fedsim.pool.connection import without_dashboard
        from fedsim.pool.ray import RayPool
        from fedsim.strategies.fedavg import FedAvg
        from fedsim.devices.compute import LognormalCompute

        class Slow(fedsim.LocalSGD):
            def begin(self, ctx):
                time.sleep(0.3)

        class Watched(RayPool):
            def submit(self, tasks):
                self.submitted = [task.id for task in tasks]
                super().submit(tasks)

            def close(self):
                print("all trained:", set(self.ready(self.submitted)) == set(self.submitted))
                super().close()

        with without_dashboard():
            ray.init(address="local", num_cpus=2, include_dashboard=False)
        strategy = FedAvg(Slow(steps=3), round=fedsim.Round(over_selection=3.0))
        system = fedsim.System(LognormalCompute(sigma=2.0))
        pool, stop = Watched(2, group=1), fedsim.Stop(rounds=1)
        fedsim.simulate(strategy, fedsim.Quadratic(), system, pool, stop, cohort=4)
        time.sleep(3)  # Ray's lines come late
        print("goes on:", ray.get(ray.remote(lambda: 42).remote()))
        """)
    )
    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=True, timeout=600
    )
    assert done.stdout == "all trained: False\ngoes on: 42\n"
    for word in ("retr", "died", "killed", "failed", "rror"):
        assert word not in done.stderr.replace("turn off this error message", ""), done.stderr


@pytest.mark.xdist_group("ray")
def test_a_worker_that_ray_kills_for_its_memory_says_what_to_try(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(
        textwrap.dedent("""
        import time
        import numpy as np
        import fedsim
        from fedsim.pool.ray import RayPool

        class Hungry(fedsim.LocalSGD):
            gradients_per_step = 1  # otherwise the first task is trained alone, to count its passes

            def begin(self, ctx):
                held = []
                for _ in range(64):  # 4 GiB if nobody minds
                    held.append(np.ones(2**26 // 8))
                    time.sleep(0.02)

        try:
            strategy, stop = fedsim.Asynchronous(Hungry(steps=1)), fedsim.Stop(updates=4)
            fedsim.simulate(strategy, fedsim.Quadratic(), pool=RayPool(1, group=4), stop=stop, cohort=4)
        except fedsim.SimulationError as error:
            print(error)
        """)
    )
    lines = Path("/proc/meminfo").read_text().splitlines()
    kib = {line.split(":")[0]: int(line.split()[1]) for line in lines}
    # A node that is full once two more GiB are taken.
    full = (kib["MemTotal"] - kib["MemAvailable"] + 2 * 2**20) / kib["MemTotal"]
    limits = {"RAY_memory_usage_threshold": f"{full:.3f}", "RAY_memory_monitor_refresh_ms": "50"}
    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=True, timeout=600,
        env=os.environ | limits,
    )  # fmt: skip
    assert done.stdout.startswith("Ray worker 0: out of memory training 4 tasks together, try pool.group=2 (clients ")


# ---- two nodes -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def head() -> Iterator[Cluster]:
    """A cluster whose head has one core, and which this process has not joined."""
    with without_dashboard():
        cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False})
    yield cluster
    cluster.shutdown()


@pytest.fixture
def two_nodes(head: Cluster) -> Cluster:
    """The cluster with a second node of two cores."""
    if not head.worker_nodes:
        head.add_node(num_cpus=2)
    return head


@pytest.mark.xdist_group("ray")
@pytest.mark.usefixtures("far")
@pytest.mark.parametrize(("strategy", "group"), [("fedavg", 12), ("fedasync", 1)])  # the next test has FedBuff
def test_two_nodes_do_not_show(strategy: str, group: int, two_nodes: Cluster, tmp_path: Path) -> None:
    pool = AllThere(address=two_nodes.address, group=group)
    assert run(pool, strategy, Noting(tmp_path)) == run(InlinePool(), strategy)
    assert len(list(tmp_path.iterdir())) == (1 if group == 12 else 2)  # a single group has a single worker
    assert not ray.is_initialized()


@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("graceful", [True, False])
def test_a_lost_node_costs_repeated_tasks_only(
    two_nodes: Cluster, graceful: bool, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    (second,) = two_nodes.worker_nodes

    def remove() -> None:
        wait_until(lambda: (tmp_path / second.node_id).exists())
        two_nodes.remove_node(second, allow_graceful=graceful)

    remover = threading.Thread(target=remove)
    remover.start()
    pool = AllThere(address=two_nodes.address, group=2)
    with caplog.at_level("WARNING", "fedsim"):
        lost = run(pool, "fedbuff", Noting(tmp_path, seconds=0.1), rounds=8)
    remover.join()
    assert pool.restarts >= 1
    assert "they are trained again: Actor" in caplog.text
    assert lost == run(InlinePool(), "fedbuff", rounds=8)
