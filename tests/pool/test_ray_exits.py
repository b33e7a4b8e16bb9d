"""If Ray itself exits, the run saves itself and says how to go on."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import ray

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


def kill(name: str) -> None:
    """End a process of the private Ray as a lack of memory would, and then the worker.

    A worker goes on for some seconds without Ray, and the pool only checks Ray when no worker reports. So on a fast
    machine the run could end first.
    """
    children = psutil.Process().children(recursive=True)
    (found,) = [each for each in children if each.name() == name]
    (worker,) = [each for each in children if each.name().startswith("ray::Worker")]
    found.kill()
    found.wait()
    with contextlib.suppress(psutil.NoSuchProcess):
        worker.kill()


@pytest.mark.slow
@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("name", ["raylet", "gcs_server"])
@pytest.mark.long
def test_a_run_is_saved_and_goes_on_without_ray(name: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    whole, killed = simulate(InlinePool()).manifest, []

    def kill_once(sim: fedsim.Federation) -> None:
        if sim.version == 10 and not killed:
            kill(name)
            killed.append(name)

    how = rf"saved; continue with: fedsim.simulate\(\.\.\., out='{tmp_path}/run', pool=None, resume=True\)"
    with pytest.raises(fedsim.SimulationError, match=rf"^Ray has exited: stopped at .* s of virtual time and {how}"):
        simulate(RayPool(1), tmp_path / "run", observer=kill_once)
    assert not ray.is_initialized()
    assert "state-dump" not in capfd.readouterr().err
    resumed = simulate(InlinePool(), tmp_path / "run", resume=True).manifest
    for each in ("model_sha256", "events_sha256"):
        assert resumed[each] == whole[each]


@pytest.mark.slow
@pytest.mark.xdist_group("ray")
@pytest.mark.long
def test_a_run_that_writes_nothing_goes_on_in_its_own_process() -> None:
    killed = []

    def kill_once(sim: fedsim.Federation) -> None:
        if sim.version == 10 and not killed:
            kill("raylet")
            killed.append("raylet")

    assert (
        simulate(RayPool(1), observer=kill_once).manifest["model_sha256"]
        == simulate(InlinePool()).manifest["model_sha256"]
    )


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
    print(error)
"""


@pytest.mark.slow
@pytest.mark.xdist_group("ray")
@pytest.mark.parametrize("first", ["", "import ray"])
@pytest.mark.long
def test_a_run_whose_shell_has_exited_is_saved(first: str, tmp_path: Path) -> None:
    command = ["sh", "-c", '"$0" -c "$1" &', sys.executable, ORPHAN.format(first=first)]
    output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout
    if "parent" in output and "parent 1\n" not in output:
        pytest.skip("process 1 does not adopt processes here")
    assert list(tmp_path.glob("run/checkpoint/checkpoint-*"))
    assert "and saved; continue with" in ((tmp_path / "run/run.log").read_text() if first else output)
