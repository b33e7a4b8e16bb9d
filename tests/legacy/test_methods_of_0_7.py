"""Changed methods that the code of 0.7.0 has stopped go on corrected, with a warning and a mark."""

import subprocess
import sys

from support import TESTS
from support.releases import CODE, RELEASES, unpack

import fedsim
from fedsim.runs.grouping.corrections import corrections_since

RUNS = """
import fedsim
from fedsim.strategies.fedadmm import FedADMM
from support.changing_rules import DeclaredTired, FedAvg, GrowingRho, GrowingRounds

METHODS = {"rho": GrowingRho, "round": GrowingRounds, "steps": lambda: FedAvg(DeclaredTired(steps=3)), "": FedADMM}

def run(name, **more):
    return fedsim.simulate(METHODS[name](), fedsim.Quadratic(), stop=fedsim.Stop(rounds=5), clients=6, cohort=2, **more)
"""

STOPPING = f"""
import contextlib, signal, sys
sys.meta_path[:] = [each for each in sys.meta_path if "__editable__" not in each.__module__]
sys.path.append({str(TESTS)!r})
{RUNS}
from fedsim.core.errors import Interrupted

def stop(sim):
    if sim.round == 1:
        raise Interrupted("test", signal.SIGINT)

for name in METHODS:
    with contextlib.suppress(Interrupted):
        run(name, out=f"run_{{name}}", observer=stop)
"""


def test_stopped_runs(tmp_path, caplog):
    unpack(RELEASES / "0.7.0" / CODE, tmp_path)
    subprocess.run([sys.executable, "-c", STOPPING], cwd=tmp_path, check=True)
    script = {"__name__": "__main__"}
    exec(RUNS, script)
    for name in script["METHODS"]:
        caplog.clear()
        resumed = script["run"](name, out=tmp_path / f"run_{name}", resume=True, allow_changes=True)
        marks = [each.text for each in corrections_since(fedsim.load(resumed.path))]
        assert len(marks) == caplog.text.count("across a corrected result") == bool(name)
        assert all(name in mark for mark in marks)
        if name != "steps":  # the others were still right in their first round
            assert resumed.manifest["model_sha256"] == script["run"](name).manifest["model_sha256"]


PEERS = """
import torch
import fedsim
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import ConstantNetwork

MEAN = torch.full((3, 3), 1 / 3, dtype=torch.float64)

class Undisturbed(fedsim.Peers):
    def mix(self, fed, models):
        fed.exchange(models, MEAN)

class Disturbed(Undisturbed):
    def start(self, fed):
        super().start(fed)
        fed.timer(1.5)  # during the first gossip step

class Held(Disturbed):
    def mix(self, fed, models):
        self.exchange(fed, 2 * models, MEAN)
        self.exchange(fed, models, MEAN)

    def on_exchange(self, fed, vectors, tag):
        if fed.now % 3 == 0:  # the second step has ended
            super().on_exchange(fed, vectors, tag)

STOPS = [(Undisturbed, 4), (Held, 4), (Disturbed, 1.5), (Disturbed, 2), (Disturbed, 4)]

def run(kind, **more):
    system = fedsim.System(ConstantCompute(mean=1.0), network=ConstantNetwork(down=1.0, up=0.00064, latency=0))
    strategy, stop = kind(fedsim.LocalSGD(steps=1)), fedsim.Stop(rounds=5)
    return fedsim.simulate(strategy, fedsim.Quadratic(5), system, stop=stop, clients=3, **more)
"""

STOPPING_PEERS = f"""
import contextlib, signal, sys
sys.meta_path[:] = [each for each in sys.meta_path if "__editable__" not in each.__module__]
{PEERS}
from fedsim.core.errors import Interrupted

def stop(sim):
    if sim.now >= time:
        raise Interrupted("test", signal.SIGINT)

for kind, time in STOPS:
    with contextlib.suppress(Interrupted):
        run(kind, out=f"{{kind.__name__}}_{{time}}", observer=stop)
"""


def test_a_gossip_step_that_was_repeated_before_the_stop(tmp_path, caplog):
    unpack(RELEASES / "0.7.0" / CODE, tmp_path)
    subprocess.run([sys.executable, "-c", STOPPING_PEERS], cwd=tmp_path, check=True)
    script = {"__name__": "__main__"}
    exec(PEERS, script)
    for kind, time in script["STOPS"]:
        caplog.clear()
        resumed = script["run"](kind, out=tmp_path / f"{kind.__name__}_{time}", resume=True, allow_changes=True)
        marks = corrections_since(fedsim.load(resumed.path))
        assert len(marks) == caplog.text.count("called the peers' mix again") == (kind is script["Disturbed"])
        is_right = resumed.manifest["model_sha256"] == script["run"](kind).manifest["model_sha256"]
        assert is_right == (not marks or time < 3)  # the repeated step has ended a second round at 3 s
