"""Small deployments that a release has stored in ``tests/releases/VERSION``, and the script that made them.

Run the script with the Python of an environment in which this release is installed::

    PYTHONPATH=tests python -P tests/support/stored_deployments.py tests/releases/VERSION

Its archive ``deployments.tar.xz`` has runs of ``fedsim deploy --local 2``, without the logs of Flower's programs:

- ``stateful`` and ``private`` have received SIGTERM. Their ``checkpoint`` has the states of the nodes.
- ``complete`` is ``stateful`` without the interruption.

The folder of the start is stored as ``.``, and the key of the signatures is deleted.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from support.releases import pack

ARCHIVE = "deployments.tar.xz"

SMALL = ("data=digits", "model=logistic", "partition=iid", "cohort=2", "rounds=8", "local.steps=3")

STATEFUL = (
    *SMALL, "strategy=scaffold", "schedule=step", "schedule.every=2", "problem.evaluate_train=true",
    "group=clinics", "deployment.min_sites=2", "deployment.outage_seconds=600",
)  # fmt: skip
"""Release 0.13.0 stores the last four settings apart from the others."""

PRIVATE = (*SMALL, "privacy=gaussian", "privacy.noise_by=client", "strategy.weighting=uniform")
PRIVATE += ("data.mean=0.3", "data.std=0.4")  # the digits have no public rows


def nodes_have_states(checkpoint: Path) -> bool:
    return sum(b"fedsim.committed" in file.read_bytes() for file in checkpoint.glob("node-*.safetensors")) == 2


def has_spent_privacy(checkpoint: Path) -> bool:
    file = checkpoint / "releases.json"
    return file.exists() and min(json.loads(file.read_text())["costs"]) >= 3


def deploy(out: Path, words: tuple[str, ...], stop_if: Callable[[Path], bool] | None = None) -> None:
    command = [sys.executable, "-P", "-m", "fedsim", "deploy", "--local", "2", *words, f"out={out.name}"]
    with subprocess.Popen(command, cwd=out.parent) as process:
        if stop_if is None:
            assert process.wait() == 0
        else:
            while process.poll() is None and not stop_if(out / "checkpoint"):
                time.sleep(0.05)
            process.terminate()
            assert process.wait() == 128 + signal.SIGTERM
    shutil.rmtree(out / "logs")
    (out / "checkpoint/reserve").unlink(missing_ok=True)  # random bytes
    for file in out.rglob("*"):
        if file.suffix in (".json", ".yaml", ".log"):
            file.write_text(file.read_text().replace(str(out.parent), "."))


def record(release: Path) -> None:
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as keys:
        os.environ["XDG_STATE_HOME"] = keys
        deploy(Path(folder, "stateful"), STATEFUL, nodes_have_states)
        deploy(Path(folder, "private"), PRIVATE, has_spent_privacy)
        deploy(Path(folder, "complete"), STATEFUL)
        pack(Path(folder), release / ARCHIVE)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
