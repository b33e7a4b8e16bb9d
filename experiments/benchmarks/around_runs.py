"""What a study of short runs costs beyond them: ``fedsim compare`` beside a script that makes the same runs."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from experiments.benchmarks.processes import in_new_process
from experiments.benchmarks.tables import Report, markdown

SEEDS = 10

STUDY = {
    "settings": {"clients": 20, "model.hidden": 32, "local.steps": 10, "strategy.weighting": "uniform"},
    "budget": {"rounds": 5},
    "seeds": list(range(SEEDS)),
    "methods": {name: {"strategy": name} for name in ("fedavg", "fedbuff", "scaffold_m", "fedadmm")},
}

SCRIPT = f"""
import fedsim
from fedsim.problems.models import Mlp
from fedsim.strategies import fedadmm, fedavg, fedbuff, scaffold_m

for kind in fedavg.FedAvg, fedbuff.FedBuff, scaffold_m.ScaffoldMomentum, fedadmm.FedADMM:
    for seed in range({SEEDS}):
        method, problem = kind(fedsim.LocalSGD(steps=10), weighting="uniform"), fedsim.Classification(model=Mlp(32))
        out = f"script/{{kind.__name__}}{{seed}}"
        fedsim.simulate(method, problem, stop=fedsim.Stop(rounds=5), clients=20, seed=seed, out=out, progress=False)
"""

PR_SET_CHILD_SUBREAPER = 36


def measure_once(folder: Path, arguments: list[str]) -> dict[str, float]:
    """Run Python, and return the seconds of all its processes, and the wall seconds until a study's first run."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # the fork server outlives the command
    began, first = time.monotonic(), 0.0
    process = subprocess.Popen([sys.executable, *arguments], cwd=folder, stdout=sys.stderr)
    while process.poll() is None and not any(folder.glob("runs/*/*/*/run.log")):
        time.sleep(0.05)
        first = time.monotonic() - began
    if process.wait():
        sys.exit(process.returncode)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    times = os.times()
    return {"cpu": times.children_user + times.children_system, "wall": time.monotonic() - began, "first": first}


def measure_study(report: Report, folder: Path) -> None:
    """Measure the study, its repetition and the script in a new folder, and add them to the report."""
    folder.mkdir()
    (folder / "study.yaml").write_text(json.dumps(STUDY))
    command = "-m", "fedsim", "compare", "study.yaml", "--jobs", "1"
    study, again, script = (in_new_process(__name__, folder, *each) for each in (command, command, ("-c", SCRIPT)))
    rows = {
        "a script with `fedsim.simulate`, CPU": script["cpu"],
        "`fedsim compare --jobs 1`, with its report, CPU": study["cpu"],
        "until its first run begins, wall": study["first"],
        "the finished study again, CPU": again["cpu"],
    }
    report.add(
        f"## A study of {4 * SEEDS} short runs, measured once",
        markdown(["", "seconds"], [[name, f"{seconds:.1f}"] for name, seconds in rows.items()]),
    )
    report.results["study"] = study["cpu"] / script["cpu"]
    report.results["study start"] = study["first"] / script["wall"]
    report.results["study again"] = again["cpu"] / script["cpu"]


if __name__ == "__main__":
    print(json.dumps(measure_once(Path(sys.argv[1]), sys.argv[2:])))
