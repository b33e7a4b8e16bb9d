"""Calibrates on a real deployment, predicts other runs, and then deploys them. Needs root."""

from __future__ import annotations

import argparse
import contextlib
import shutil
from functools import partial
from pathlib import Path

import fedsim
from experiments.prediction import computing, computing_results, network, speedup_results, speedups
from fedsim.core.disk.files import lock_file
from fedsim.core.errors import Interrupted
from fedsim.core.process import interruptible

FOLDER = Path(__file__).resolve().parent


def main() -> None:
    """Run or continue the experiment, and write its results."""
    parser = argparse.ArgumentParser(prog="python -m experiments.prediction", description=__doc__)
    parser.add_argument("--computing", action="store_true", help="two nodes that train a CNN, not four that sleep")
    parser.add_argument("--out", type=Path, help="folder of the runs; default: runs/prediction[-computing][-trial]")
    parser.add_argument(
        "--trial", action="store_true", help="check the set-up with a few tasks; the page stays as it is"
    )
    given = parser.parse_args()
    if missing := [name for name in ("ip", "tc", "unshare", "nsenter") if shutil.which(name) is None]:
        parser.exit(2, f"{', '.join(missing)}: not found; install iproute2 and util-linux\n")
    default_out = "runs/prediction"
    if given.computing:
        default_out += "-computing"
    if given.trial:
        default_out += "-trial"
    out = (given.out or Path(default_out)).resolve()
    out.mkdir(parents=True, exist_ok=True)
    (out / "lock").touch()
    if (lock := lock_file(out / "lock")) is None:
        parser.exit(2, f"{out}: is in use by another command\n")
    measure = _measure_computing if given.computing else _measure_speedups
    try:
        with lock, interruptible(), contextlib.chdir(out):
            print(measure(given.trial, out if given.trial else FOLDER))
    except (fedsim.FedsimError, Interrupted) as error:
        parser.exit(1, f"stopped: {error}\nRun the same command again to continue; finished deployments are kept.\n")


def _measure_speedups(is_trial: bool, results: Path) -> str:
    plan = speedups.TRIAL if is_trial else speedups.Plan()
    with network.namespaces(network.SLEEPING) as nodes:
        speedups.run(plan, partial(network.deploy, network.SLEEPING, nodes))
    return speedup_results.write(results)


def _measure_computing(is_trial: bool, results: Path) -> str:
    plan = computing.TRIAL if is_trial else computing.Plan()
    with network.namespaces(network.COMPUTING) as nodes:
        computing.run(plan, partial(network.deploy, network.COMPUTING, nodes))
    return computing_results.write(plan, results)


if __name__ == "__main__":
    main()
