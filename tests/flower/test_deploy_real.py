"""A deployment with Flower's real processes: TLS, a bad network, a node that is killed, and two restarts.

The relays hold back a task until the test has done what is due at this point, so every timing gives the same run.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
from support.deployed import difference
from support.grids import TestGrid, Ticks, deployed
from support.machines import Machines, listening
from support.relay import Relay

import fedsim
from fedsim.cli.main import main
from fedsim.flower.launch.commands import Command
from fedsim.flower.launch.local import LocalDeployment, free_ports
from fedsim.flower.messages import DeploymentConfig
from fedsim.flower.server.restarts import read_start
from fedsim.runs.storage.directory import in_use

pytestmark = pytest.mark.xdist_group("deploy")

SETTINGS = (
    "strategy=scaffold", "rounds=3", "clients=2", "cohort=2", "model=logistic", "partition=iid", "local.steps=3",
    "data=table", "data.path=test.csv", "data.scaling=features", "deployment.node_data=own.csv", "out=out",
)  # fmt: skip


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Machines]:
    for seed, name in enumerate(("server/test.csv", "node-0/own.csv", "node-1/own.csv")):
        x = np.random.default_rng(seed).normal(50, 10, (100 + 10 * seed, 2))
        rows = pd.DataFrame({"a": x[:, 0], "b": x[:, 1], "label": np.where(x[:, 0] > x[:, 1], "more", "less")})
        (tmp_path / name).parent.mkdir()
        rows[rows.columns[:: -1 if seed == 2 else 1]].to_csv(tmp_path / name, index=False)
    monkeypatch.chdir(tmp_path / "server")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, "127.0.0.1")
    (port,) = free_ports(1)
    assert main(["deploy", *SETTINGS, "--tls", "--port", str(port)]) == 0
    with LocalDeployment(tmp_path) as processes:
        yield Machines(processes, capsys.readouterr().out, port)


def without_faults(config: DeploymentConfig, root: Path) -> fedsim.Run:
    """The same deployment in this process, in which node 1 disappears after the first round."""
    grid = TestGrid(replace(config, config={**config.config, "out": str(root / "expected")}).run_config(), Ticks())
    for node in range(2):
        grid.add(10 + node, 1.0, partition_id=node, data=str(root / f"node-{node}/own.csv"))
    return deployed(grid, observer=lambda deployment: deployment.version and grid.nodes.pop(11, None))


def test_a_run_survives_lost_answers_a_killed_node_and_restarts_of_server_app_and_superlink(machines: Machines) -> None:
    out, files = machines.server / "out", machines.server / "deployment"
    (words,) = machines.of("fedsim", "superlink")
    superlink = machines.processes.start_superlink(Command("superlink", words, files / "home"))
    for process in [machines.on_server(*words) for words in machines.of("flwr", "supernode")]:
        machines.succeeds(process)
    with Relay(files, machines.port) as first, Relay(files, machines.port) as second:
        nodes = [machines.start_node(node, relay.server_port) for node, relay in enumerate((first, second))]
        first.open_tasks = second.open_tasks = 1
        machines.on_server(*machines.of("flwr", "run")[0])

        # Round 2 is on its way when the server app is killed. Node 0 trains this task for the dead run.
        machines.until(lambda: len(first.tasks) == len(second.tasks) == 2)
        assert listening(superlink) == [("127.0.0.1", machines.port)]  # also with a server app and a task's process
        assert len(listening(nodes[0])) == 1
        children = psutil.Process(superlink.popen.pid).children(recursive=True)
        (app,) = (each for each in children if "flwr-serverapp" in " ".join(each.cmdline()[:2]))
        app.kill()
        machines.until(lambda: not in_use(out))
        config, _ = read_start(out, trust=False)
        first.open_tasks, second.open_tasks = 3, 2
        machines.on_server("fedsim", "resume", "out")

        # Node 1 is killed when round 2 is sent again.
        machines.until(lambda: len(second.tasks) == 3)
        nodes[1].popen.kill()
        nodes[1].popen.wait()
        machines.shorten_patience(1, nodes[1])

        # The superlink is killed in round 3.
        machines.until(lambda: len(first.tasks) == 4)
        superlink.popen.kill()
        superlink.popen.wait()
        first.open_tasks = 5
        last = machines.on_server("fedsim", "resume", "out")
        machines.succeeds(last)

    assert "out: finished " in last.log.read_text()
    run, log = fedsim.load(out), (out / "run.log").read_text()
    outcomes = run.events.groupby("client")["outcome"].agg(list).to_dict()
    assert outcomes == {0: ["applied", "applied", "applied", "pending"], 1: ["applied", "interrupted"]}
    assert run.clients["samples"].tolist() == [110, 120]
    assert log.count("run resumed") == 2
    assert "client 1 has disconnected" in log
    assert "lost its state" not in log
    assert "different node" not in log
    assert difference(run.model, without_faults(config, machines.root).model) <= 1e-6
    assert run.metrics["loss"].iloc[-1] < run.metrics["loss"].iloc[0]
    kinds = {
        "activate-node",
        "get-run",
        "task",
        "pull-object",
        "confirm-message-received",
        "push-messages",
        "push-object",
    }
    assert kinds <= first.dropped & second.dropped & first.delayed & second.delayed
    assert "Uvicorn running on https://127.0.0.1" in superlink.log.read_text()
    assert "SuperNode authentication is disabled" not in superlink.log.read_text()
