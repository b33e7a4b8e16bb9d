"""A real superlink and three sites with their own data serve two runs of a user's model and strategy.

A mod holds a node's tasks while its folder has the file ``hold``, so that the test acts at known points of a run.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
import torch
from support.machines import Machines

import fedsim
from fedsim.flower.launch.commands import APP_PROJECT, Command
from fedsim.flower.launch.local import LocalDeployment, free_ports
from fedsim.runs.storage.directory import in_use

pytestmark = pytest.mark.xdist_group("deploy")

FILES = {
    "pyproject.toml": APP_PROJECT.replace("fedsim.flower.client_app", "site_app"),
    "conf/model/net.yaml": "_target_: ours.net",
    "conf/strategy/ours.yaml": "_target_: ours.Ours",
    "ours.py": """
from torch import nn
from fedsim.strategies.scaffold import Scaffold

class Ours(Scaffold):
    pass

def net(width=8):
    return nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, 2))
""",
    "site_app.py": """
import pathlib, time
from flwr.clientapp.mod import message_size_mod
from fedsim.flower import with_mods

def hold(message, context, call_next):
    while "task" in message.content and pathlib.Path("hold").exists():
        pathlib.Path("held").touch()
        time.sleep(0.2)
    return call_next(message, context)

app = with_mods(hold, message_size_mod)
""",
}

TUNED = "data=table data.path=test.csv partition=iid model=net strategy=ours clients=3 cohort=3 local.lr=0.2 rounds=3"
TUNED += " data.scaling=none"  # accuracy() gives the saved module raw rows
DEPLOY = "fedsim deploy tuned --app . deployment.node_data=own"


def write_table(path: Path, rows: int, is_flipped: bool = False, unit: float = 1.0) -> None:
    x = np.random.default_rng(rows).normal(size=(rows, 2))
    path.parent.mkdir(parents=True, exist_ok=True)
    labels = ((x[:, 0] > x[:, 1]) ^ is_flipped).astype(int)
    pd.DataFrame({"a": x[:, 0], "b": unit * x[:, 1], "label": labels}).to_csv(path, index=False)


def accuracy(model: dict[str, torch.Tensor], path: Path) -> float:
    rows, w = pd.read_csv(path), {name: each.numpy() for name, each in model.items()}
    hidden = np.maximum(rows[["a", "b"]].to_numpy() @ w["0.weight"].T + w["0.bias"], 0)
    return float(np.mean((hidden @ w["2.weight"].T + w["2.bias"]).argmax(1) == rows["label"]))


def typed(machines: Machines, command: str) -> None:
    """Run a command on the server, and keep the commands that it prints."""
    machines.succeeds(process := machines.on_server(*command.split()))
    machines.commands += map(shlex.split, re.findall(r"^(?:fedsim|flwr) .*", process.log.read_text(), re.M))


def until_logged(machines: Machines, out: str, text: str) -> None:
    machines.until(lambda: Path(out, "run.log").exists() and text in Path(out, "run.log").read_text())


def test_a_federation_serves_two_runs_with_a_late_site_an_outage_another_unit_and_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites, (port,) = [tmp_path / f"node-{node}" for node in range(3)], free_ports(1)
    write_table(tmp_path / "server/test.csv", 200)
    for node, site in enumerate(sites):
        write_table(site / "own/train.csv", 100 + node)
        write_table(site / "own/test.csv", 40 + node, is_flipped=node == 2)
    monkeypatch.chdir(tmp_path / "server")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, "127.0.0.1")
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)

    with LocalDeployment(tmp_path) as processes:
        machines = Machines(processes, "", port)
        typed(machines, f"fedsim run {TUNED} out=tuned")
        typed(machines, f"{DEPLOY} problem.client_test=0.2 deployment.wait_seconds=60 out=first --tls --port {port}")
        (words,) = machines.of("fedsim", "superlink")
        processes.start_superlink(Command("superlink", words, machines.server / "deployment/home"))
        for words in machines.of("flwr", "supernode"):
            machines.succeeds(machines.on_server(*words))
        (sites[0] / "hold").touch()
        nodes = [machines.start_node(node, port) for node in range(2)]
        machines.until(lambda: all("SuperNode ID" in each.log.read_text() for each in nodes))
        started = machines.on_server(*machines.of("flwr", "run")[-1])
        machines.until((sites[0] / "held").exists)
        nodes.append(machines.start_node(2, port))
        until_logged(machines, "first", "client 2 is node")
        (sites[0] / "hold").unlink()
        machines.succeeds(started)

        first = fedsim.load("first")
        assert first.events.query("outcome == 'applied'").groupby("client").size().tolist() == [3, 3, 2]
        assert first.clients["samples"].tolist() == [100, 101, 102]
        expected = [accuracy(first.model, site / "own/test.csv") for site in sites]
        assert first.clients["accuracy"].tolist() == pytest.approx(expected)
        assert expected[2] < 0.5 < expected[0]

        # The updates of this model are above the superlink's --largest-reply.
        required = "deployment.min_sites=3 deployment.outage_seconds=300 deployment.allow_far_values=true"
        typed(machines, f"{DEPLOY} model.width=50000 local.lr=0.000001 rounds=2 {required} out=second")
        write_table(sites[0] / "own/train.csv", 100, unit=88.4)
        (sites[1] / "hold").touch()
        nodes[2].popen.kill()
        nodes[2].popen.wait()
        nodes[2] = machines.start_node(2, port)
        started = machines.on_server(*machines.of("flwr", "run")[-1])
        machines.until((sites[1] / "held").exists)
        number = re.search(r"started run (\d+)", started.log.read_text())[1]
        typed(machines, f"flwr stop {number} fedsim")
        until_logged(machines, "second", "and saved; continue with")
        (sites[1] / "hold").unlink()
        machines.until(lambda: not in_use(Path("second")))

        # A site is switched off in the middle of a task.
        (sites[2] / "hold").touch()
        resumed = machines.on_server("fedsim", "resume", "second")
        machines.until((sites[2] / "held").exists)
        for each in [node := psutil.Process(nodes[2].popen.pid), *node.children(recursive=True)]:
            each.kill()
        machines.shorten_patience(2, nodes[2])
        until_logged(machines, "second", "the run waits up to 300 s for client 2")
        (sites[2] / "hold").unlink()
        nodes[2] = machines.start_node(2, port)
        machines.succeeds(resumed)
        assert [each.status for each in nodes] == [None] * 3

    assert fedsim.load("second").events.query("outcome == 'applied'").groupby("client").size().tolist() == [2, 2, 2]
    assert not re.search("lost its state|another version|failed(?! to report)", Path("second/run.log").read_text())
    records = fedsim.load("second").summary["sites"]
    assert [(each["absences"], len(each["findings"])) for each in records] == [(0, 1), (0, 0), (1, 0)]
    assert "client 0: values in column b are far outside" in started.log.read_text()
    assert "such as" in nodes[0].log.read_text()
    assert "such as" not in started.log.read_text() + Path("second/run.log").read_text()
    assert not any(each["findings"] or each["unchecked"] for each in first.summary["sites"])
    for site in sites:
        received = {path.name for path in (site / "home/apps").rglob("*") if path.is_file() and path.suffix != ".pyc"}
        assert received - {"CONTENT"} == {"pyproject.toml", "ours.py", "site_app.py"}
