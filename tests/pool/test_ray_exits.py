"""If Ray itself exits, the run saves itself and says how to go on. If the run is terminated, its Ray exits."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import ray
from support.clusters import in_namespaces

import fedsim
from fedsim.devices.compute import LognormalCompute
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedbuff import FedBuff

pytestmark = pytest.mark.usefixtures("no_task_is_short")


def simulate(pool: Pool, out: Path | None = None, **more: object) -> fedsim.Run:
    return fedsim.simulate(
        FedBuff(fedsim.LocalSGD(steps=2)), fedsim.Quadratic(), fedsim.System(LognormalCompute()), pool,
        fedsim.Stop(rounds=40), clients=20, cohort=6, eval_every=0, out=out, **more,
    )  # fmt: skip


def kill_head() -> None:
    """End the head of the private Ray as a lack of memory would, and then the worker.

    A worker goes on for some seconds without it, and the pool only checks the head when no worker reports. So on a
    fast machine the run could end first.
    """
    children = psutil.Process().children(recursive=True)
    (found,) = [each for each in children if each.name() == "gcs_server"]
    (worker,) = [each for each in children if each.name().startswith("ray::Worker")]
    found.kill()
    found.wait()
    with contextlib.suppress(psutil.NoSuchProcess):
        worker.kill()


@pytest.mark.xdist_group("ray")
def test_a_run_is_saved_and_goes_on_without_ray(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    whole, killed = simulate(InlinePool()).manifest, []

    def kill_once(sim: fedsim.Federation) -> None:
        if sim.version == 10 and not killed:
            kill_head()
            killed.append(True)

    how = rf"saved; continue with: fedsim.simulate\(\.\.\., out='{tmp_path}/run', pool=None, resume=True\)"
    with pytest.raises(fedsim.SimulationError, match=rf"^Ray has exited: stopped at .* s of virtual time and {how}"):
        simulate(RayPool(1), tmp_path / "run", observer=kill_once)
    assert not ray.is_initialized()
    assert "state-dump" not in capfd.readouterr().err
    resumed = simulate(InlinePool(), tmp_path / "run", resume=True).manifest
    for each in ("model_sha256", "events_sha256"):
        assert resumed[each] == whole[each]


WITHOUT_RAYLET = """
import time, psutil, pytest, fedsim
from fedsim.pool import connection, ray_actors, ray_evaluation, ray_queue
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

ray_queue.SHORT_SECONDS = 0.0
# The head would declare the node dead after 2 s.
os.environ.update(RAY_health_check_period_ms="400", RAY_health_check_timeout_ms="60000")

def simulate(**more):
    problem, stop = fedsim.Quadratic(dimension=50_000), fedsim.Stop(rounds=8)
    run = fedsim.simulate(FedAvg(fedsim.LocalSGD(steps=1)), problem, stop=stop, clients=2, cohort=2, **more)
    return run.manifest["model_sha256"], run.manifest["events_sha256"]

def kill_raylet():
    for each in psutil.Process().children():
        if each.name() == "raylet" and each.status() != psutil.STATUS_ZOMBIE:
            each.kill()
            os.waitid(os.P_PID, each.pid, os.WEXITED | os.WNOWAIT)  # its worker goes on while it is a zombie
            return True

def crash(sim, busy=0):
    if sim.version == 3 and kill_raylet():
        time.sleep(busy)

def assert_saved(observer=crash):
    with pytest.raises(fedsim.SimulationError, match="^Ray has exited: stopped at .* and saved; continue with"):
        simulate(pool=RayPool(1), out="run", observer=observer)
    assert simulate(out="run", resume=True) == simulate()
"""

RAYLET_CASES = {
    "busy driver": "assert_saved(lambda sim: crash(sim, busy=8))",
    "object store": "ray_actors.new_region = lambda: None; assert_saved()",
    "no folder": """
pool = RayPool(1)
assert simulate(pool=pool, observer=crash) == simulate()
assert pool.why_no_workers
""",
    "evaluation": """
import torch
ray_evaluation.SHORT_EVALUATION_SECONDS = 0.0
of_workers = ray_evaluation.SharedEvaluation._of_workers
ray_evaluation.SharedEvaluation._of_workers = lambda *given: kill_raylet() and of_workers(*given)
problem = fedsim.Classification((torch.randn(200, 4), torch.arange(200) % 2), torch.nn.Linear(4, 2))
with pytest.raises(fedsim.SimulationError, match="^Ray has exited: stopped at .* and saved"):
    fedsim.simulate(FedAvg(), problem, pool=RayPool(2), stop=fedsim.Stop(rounds=10**5), clients=2, cohort=2, out="run")
""",
    "ray of the program": """
ray = connection.import_ray()  # first, or Ray gives this child of process 1 the exit status 1
with connection.without_dashboard():
    ray.init(address="local", num_cpus=1, include_dashboard=False)
assert_saved()
with pytest.raises(fedsim.FedsimError, match="Ray has (exited|0)"):
    simulate(pool=RayPool(1))
while ray.nodes()[0]["Alive"]:
    time.sleep(0.1)
time.sleep(1)  # Ray looks for lost values ten times a second
""",
}


@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("case", RAYLET_CASES)
def test_a_run_survives_the_death_of_the_raylet_alone(case: str, tmp_path: Path) -> None:
    """Each case has its own process, which Ray ends if the test fails."""
    in_namespaces(WITHOUT_RAYLET + RAYLET_CASES[case], tmp_path)


ORPHAN = """
import contextlib, os, time, psutil, fedsim
{first}
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

class Slow(fedsim.LocalSGD):
    def begin(self, ctx):
        time.sleep(0.05)

def kill_ray(sim):
    if sim.version == 2:
        print("parent", os.getppid(), flush=True)
        for each in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()

try:
    fedsim.simulate(
        FedAvg(Slow(steps=1)), fedsim.Quadratic(), pool=RayPool(1), stop=fedsim.Stop(rounds=10**4), clients=2, cohort=2,
        out="run", observer=kill_ray,
    )
except fedsim.SimulationError as error:
    print(error, flush=True)
"""


@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("first", ["", "import ray"])
def test_a_run_whose_shell_has_exited_is_saved(first: str, tmp_path: Path) -> None:
    command = ["sh", "-c", '"$0" -c "$1" &', sys.executable, ORPHAN.format(first=first)]
    output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout
    if "parent" in output and "parent 1\n" not in output:
        pytest.skip("process 1 does not adopt processes here")
    assert list(tmp_path.glob("run/checkpoint/checkpoint-*"))
    assert "and saved; continue with" in output


TERMINATED = """
import signal, threading, time, psutil, pytest, fedsim
from fedsim.core.errors import Interrupted
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

DRIVER = os.getpid()

class Terminating(fedsim.LocalSGD):
    def begin(self, ctx):
        if os.getpid() != DRIVER:
            os.kill(DRIVER, signal.SIGTERM)
            time.sleep(600)

def terminate_at_the_start():
    while not any(each.name() == "raylet" for each in psutil.Process().children()):
        time.sleep(0.01)
    os.kill(DRIVER, signal.SIGTERM)

if {at_start}:
    threading.Thread(target=terminate_at_the_start).start()
with pytest.raises(Interrupted, match={text!r}) as caught:
    fedsim.simulate(FedAvg(Terminating()), fedsim.Quadratic(), pool=RayPool(1), clients=2, cohort=2)
assert caught.value.signal == signal.SIGTERM
others = [each for each in psutil.process_iter() if each.pid not in (1, DRIVER)]
assert not psutil.wait_procs(others, timeout=30)[1]  # an agent that is left behind stays for a minute
"""


@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("at_start", [False, True])
def test_sigterm_interrupts_a_run_without_a_folder_and_ends_its_ray(at_start: bool, tmp_path: Path) -> None:
    text = "^interrupted$" if at_start else "^interrupted at .* time; without out=, nothing is saved$"
    in_namespaces(TERMINATED.format(at_start=at_start, text=text), tmp_path)
