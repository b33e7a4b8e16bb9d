"""Calibrates on a real deployment of FedAvg, predicts other runs, and then deploys them. Needs root."""

from __future__ import annotations

import argparse
import shutil
from functools import partial
from pathlib import Path

import fedsim
from experiments.prediction import network, ratios, results, stages
from fedsim.core.errors import Interrupted
from fedsim.core.files import lock_file
from fedsim.core.process import interruptible


def main() -> None:
    """Run or continue the experiment, and write its results."""
    parser = argparse.ArgumentParser(prog="python -m experiments.prediction", description=__doc__)
    parser.add_argument("--computing", action="store_true", help="two nodes that train a CNN, not three that sleep")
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
    machines, plan = network.SLEEPING, stages.TRIAL if given.trial else stages.Plan()
    if given.computing:
        machines, plan = network.COMPUTING, stages.COMPUTING_TRIAL if given.trial else stages.COMPUTING
    try:
        with lock, interruptible(), network.namespaces(machines) as nodes:
            stages.run(out, plan, partial(network.deploy, machines, nodes, out / "flower"))
    except (fedsim.FedsimError, Interrupted) as error:
        parser.exit(1, f"stopped: {error}\nRun the same command again to continue; finished deployments are kept.\n")
    folder = out if given.trial else stages.FOLDER
    print(ratios.write(out, plan, folder) if given.computing else results.write(out, folder))


if __name__ == "__main__":
    main()
