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
from statistics import median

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

ROWS = {
    "script": "a script with `fedsim.simulate`, CPU",
    "study": "`fedsim compare --jobs 1`, with its report, CPU",
    "study start": "until its first run begins, wall",
    "study again": "the finished study again, CPU",
}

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
    return {"cpu": times.children_user + times.children_system, "first": first}


def _one_turn(folder: Path) -> dict[str, float]:
    """Return the seconds of the study, its repetition and the script, in a new folder."""
    folder.mkdir(parents=True)
    (folder / "study.yaml").write_text(json.dumps(STUDY))
    command = "-m", "fedsim", "compare", "study.yaml", "--jobs", "1"
    study, again, script = (in_new_process(__name__, folder, *each) for each in (command, command, ("-c", SCRIPT)))
    return {"script": script["cpu"], "study": study["cpu"], "study start": study["first"], "study again": again["cpu"]}


def measure_study(report: Report, repeats: int, folder: Path) -> None:
    """Measure the study and the script in turns, and add the medians to the report."""
    turns = [_one_turn(folder / str(number)) for number in range(repeats)]
    rows = [[text, f"{median(each[key] for each in turns):.1f}"] for key, text in ROWS.items()]
    report.add(f"## A study of {4 * SEEDS} short runs", markdown(["", "seconds"], rows))
    for key in ("study", "study start", "study again"):
        report.results[key] = median(each[key] / each["script"] for each in turns)


if __name__ == "__main__":
    print(json.dumps(measure_once(Path(sys.argv[1]), sys.argv[2:])))
