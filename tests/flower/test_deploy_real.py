"""The real thing: one superlink and two supernodes as processes, TLS, nodes that prove who they are, two runs."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
from safetensors.torch import load_file

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("deploy")]

SMALL = ["data=digits", "model=logistic", "partition=iid"]

ENCRYPTED = ["--local", "2", "--tls"]

LONGEST_SECONDS = 400
"""A deployment that takes longer hangs."""

QUICK_HEARTBEAT = """
import sys

if "supernode" in sys.orig_argv and "--superlink" in sys.orig_argv:
    from flwr.common import constant

    constant.HEARTBEAT_DEFAULT_INTERVAL = constant.HEARTBEAT_MIN_INTERVAL
"""
"""As ``sitecustomize.py``: the superlink misses a supernode after 20 s instead of a minute."""


class Deployment:
    """``fedsim deploy`` as a process of its own."""

    def __init__(self, folder: Path, *words: str) -> None:
        self.said = folder / "said"
        command = [sys.executable, "-m", "fedsim.cli.main", "deploy", *SMALL, "out=out", *words]
        with self.said.open("w") as output:
            self.popen = subprocess.Popen(command, cwd=folder, stdout=output, stderr=subprocess.STDOUT)
        self.out = folder / "out"
        self.family: dict[int, psutil.Process] = {}

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for something, and get to know every process that is started meanwhile."""
        end = time.monotonic() + LONGEST_SECONDS
        while not condition():
            assert self.popen.poll() is None, self.said.read_text()
            assert time.monotonic() < end, self.said.read_text()
            self.look()
            time.sleep(0.2)

    def look(self) -> None:
        for process in psutil.Process(self.popen.pid).children(recursive=True):
            self.family[process.pid] = process

    def ended(self) -> int:
        """Its exit status; nothing that it started may be left."""
        end = time.monotonic() + LONGEST_SECONDS
        while self.popen.poll() is None:
            assert time.monotonic() < end, self.said.read_text()
            self.look()
            time.sleep(0.2)
        left = [process for process in self.family.values() if process.is_running()]
        assert [process for process in left if process.status() != psutil.STATUS_ZOMBIE] == []
        return self.popen.returncode

    def process(self, name: str) -> int | None:
        found = re.search(rf"^{name}.* \(process (\d+)\)$", self.said.read_text(), re.MULTILINE)
        return int(found[1]) if found else None

    def events(self) -> pd.DataFrame:
        """What has been written of ``events``."""
        return pd.read_parquet(self.out / "events.parquet")

    def applied(self) -> int:
        try:
            return int((self.events()["outcome"] == "applied").sum())
        except (OSError, ValueError, KeyError):  # no file yet, or the folder of the table has no part yet
            return 0


def test_two_rounds_of_fedavg_give_the_simulated_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    method = ["strategy=fedavg", "rounds=2"]
    deployment = Deployment(tmp_path, *method, *ENCRYPTED)
    assert deployment.ended() == 0, deployment.said.read_text()
    assert "out: stopped by rounds at " in deployment.said.read_text().splitlines()[-1]
    monkeypatch.chdir(tmp_path)
    simulated = Assembly(*compose_run([*SMALL, *method, "clients=2", "out=simulated"], tmp_path)).run()
    deployed = load_file(deployment.out / "model.safetensors")
    for name, tensor in simulated.model.items():
        np.testing.assert_allclose(deployed[name].numpy(), tensor.numpy(), rtol=0, atol=1e-6)
    assert simulated.summary["metrics"]["accuracy"] > 0.5  # it has learnt: two models at rest are equal, too
    log = (deployment.out / "logs/superlink.log").read_text()
    assert "Uvicorn running on https://127.0.0.1" in log
    assert "SuperNode authentication is disabled" not in log
    assert log.count("[Fleet.ActivateNode] Activated node_id=") == 2


def clients_after_the_loss(events: pd.DataFrame) -> set[int]:
    """The clients of the applied tasks that were sent after the interrupted one."""
    lost = events.loc[events["outcome"] == "interrupted", "dispatched"].min()
    return set(events.loc[(events["outcome"] == "applied") & (events["dispatched"] > lost), "client"])


def test_fedbuff_goes_on_when_a_supernode_is_killed_until_ctrl_c_stops_all_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(QUICK_HEARTBEAT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    method = ["strategy=fedbuff", "strategy.buffer_size=1", "rounds=1000", "eval_every=10"]
    deployment = Deployment(tmp_path, *method, *ENCRYPTED)
    try:
        deployment.until(lambda: deployment.applied() >= 2)
        victim = deployment.process("supernode 1")
        assert victim
        os.kill(victim, signal.SIGKILL)
        deployment.until(lambda: "interrupted" in set(deployment.events()["outcome"]))
        before = deployment.applied()
        deployment.until(lambda: deployment.applied() > before and bool(clients_after_the_loss(deployment.events())))
    finally:
        deployment.popen.send_signal(signal.SIGINT)
    assert deployment.ended() == 130
    said = deployment.said.read_text()
    assert "supernode 1 was killed by SIGKILL; the run continues without it" in said
    assert "client 1 has disconnected" in said
    assert said.endswith("fedsim: Interrupt: superlink and supernodes have been stopped\n")
    assert "client 1 has disconnected" in (deployment.out / "run.log").read_text()
    events = deployment.events()
    (lost,) = events[events["outcome"] == "interrupted"].to_dict("records")
    assert lost["client"] == 1
    assert clients_after_the_loss(events) == {0}
