"""Compares ``fedsim compare --estimate`` with the real time of five unlike studies.

    python experiments/estimates/run.py              # ten minutes or more for each study, on two cores
    python experiments/estimates/run.py --scale 0.1  # a tenth of each budget

Use an idle machine: a load that changes between the estimate and the study counts as an error of the estimate.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import tempfile
import time
from pathlib import Path
from typing import Any

import fedsim

STUDIES: dict[str, dict[str, Any]] = {
    "cnn": {  # few long rounds
        "settings": {"model": "cnn", "clients": 20, "cohort": 5, "local.steps": 20},
        "budget": {"rounds": 100},
        "seeds": [0, 1],
        "methods": {"FedAvg": {"strategy": "fedavg"}, "FedSAM": {"strategy": "fedsam"}},
    },
    "asynchronous": {  # the methods make unequal numbers of steps in the same virtual time
        "settings": {"clients": 100, "compute": "exponential"},
        "budget": {"time_limit": 12_000},
        "seeds": [0, 1],
        "methods": {name: {"strategy": name} for name in ("fedavg", "fedbuff", "fedasync")},
    },
    "tuned": {  # two stages, and a grid that changes the work
        "settings": {"clients": 50},
        "budget": {"updates": 16_000},
        "seeds": [0, 1],
        "methods": {
            "FedAvg": {"strategy": "fedavg", "grid": {"local.lr": [0.03, 0.1], "local.batch_size": [16, 32]}},
            "SCAFFOLD": {"strategy": "scaffold", "grid": {"local.lr": [0.03, 0.1]}},
        },
    },
    "server": {  # the codec and the robust rule take longer than the training
        "settings": {"clients": 50, "cohort": 20, "local.steps": 2, "compression": "topk"},
        "budget": {"bytes": 30 * 10**9},
        "seeds": [0, 1],
        "methods": {"Mean": {"strategy": "fedavg"}, "Median": {"strategy": "fedavg", "aggregator": "median"}},
    },
    "peers": {  # each evaluation has the models of all peers
        "settings": {"clients": 16, "local.steps": 5},
        "budget": {"rounds": 1_200},
        "seeds": [0, 1],
        "methods": {"DFedAvg": {"strategy": "dfedavg"}, "DFedSAM": {"strategy": "dfedsam"}},
    },
}


def measure(name: str, scale: float, jobs: int | None) -> str:
    """Estimate a study, run it, and return its row of the table."""
    budget = {key: max(1, round(scale * limit)) for key, limit in STUDIES[name]["budget"].items()}
    study = STUDIES[name] | {"budget": budget}
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        out, began = Path(folder, name), time.monotonic()
        estimate = fedsim.compare(study, out=out, jobs=jobs, estimate=True).estimate
        estimated, load_before = time.monotonic(), os.getloadavg()[0]
        fedsim.compare(study, out=out, jobs=jobs)
        real, load_after = time.monotonic() - estimated, os.getloadavg()[0]
        runs = [fedsim.load(each.parent) for each in out.glob("*/*/manifest.json")]
        # The tasks that have started at the end of a run are never trained.
        steps = sum(run.events.dropna(subset="arrived")["steps"].sum() for run in runs)
        disk = sum(each.stat().st_size for each in out.rglob("*") if each.is_file())
    assert estimate is not None
    total = estimate.total
    cells = (
        name, total.runs, f"{estimated - began:.0f} s", f"{total.seconds:.0f} s", f"{real:.0f} s",
        f"{total.seconds / real - 1:+.0%}", f"{total.steps / steps - 1:+.0%}",
        f"{total.disk / 1e6:.0f} and {disk / 1e6:.0f} MB", f"{load_before:.1f} and {load_after:.1f}",
    )  # fmt: skip
    return f"| {' | '.join(map(str, cells))} |"


def main() -> None:
    """Print a row for each study."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=f"default: {', '.join(STUDIES)}")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor of all budgets")
    parser.add_argument("--jobs", type=int, help="runs at a time; default: one per core")
    options = parser.parse_args()
    print("| study | runs | estimating | estimate | real | error | error of steps | disk: peak, end | load |")
    print("|---|--:|--:|--:|--:|--:|--:|--:|--:|")
    for name in options.names or STUDIES:
        print(measure(name, options.scale, options.jobs), flush=True)


if __name__ == "__main__":
    main()
