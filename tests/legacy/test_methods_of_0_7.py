"""Changed methods that the code of 0.7.0 has stopped go on corrected, with a warning and a mark."""

import subprocess
import sys

import pytest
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


@pytest.mark.slow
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
