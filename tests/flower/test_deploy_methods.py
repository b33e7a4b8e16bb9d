"""The seven main methods on one federation of Flower's real processes, with TLS."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file
from support.deployed import difference
from support.machines import Machines
from support.relay import Relay

import fedsim
from fedsim.cli.main import main
from fedsim.flower.launch.commands import Command
from fedsim.flower.launch.local import LocalDeployment, Process, free_ports
from fedsim.runs.storage.directory import in_use

pytestmark = pytest.mark.xdist_group("deploy")

COMMON = "clients=3", "cohort=3", "partition=iid", "model.hidden=[8]"
REQUIRED = "deployment.min_sites=3"
SYNCHRONOUS = {
    # A ring of three peers is the complete graph, whose first gossip step would hide the others.
    "dfedsam_mgs": "rounds=3 local.steps=3 topology=line model.batch_norm=true checkpoint.own_models=true",
    **dict.fromkeys(("fedavg", "fedau", "scaffold_m", "fedadmm"), "rounds=2 local.steps=3"),
}
ASYNCHRONOUS = {"fedcompass": "rounds=2 strategy.min_steps=5 strategy.max_steps=10", "afa_cd": "rounds=2"}


def settings(method: str) -> list[str]:
    return [f"strategy={method}", *COMMON, *(SYNCHRONOUS | ASYNCHRONOUS)[method].split()]


def run_with_kills(machines: Machines, superlink: Process, relay: Relay, out: Path) -> None:
    """Kill node 2 in round 2, and the server app in round 3. The relay holds its task back until then."""
    node = machines.start_node(2, relay.server_port)
    relay.open_tasks = 1
    machines.on_server(*machines.of("flwr", "run")[0])
    machines.until(lambda: len(relay.tasks) == 2)
    node.popen.kill()
    node.popen.wait()
    machines.shorten_patience(2, node)
    machines.until(lambda: "client 2 has disconnected" in (out / "run.log").read_text())
    relay.open_tasks = 3
    machines.start_node(2, relay.server_port)

    machines.until(lambda: len(relay.tasks) == 4)
    children = psutil.Process(superlink.popen.pid).children(recursive=True)
    (app,) = (each for each in children if "flwr-serverapp" in " ".join(each.cmdline()[:2]))
    app.kill()
    machines.until(lambda: not in_use(out))
    relay.open_tasks = 10**9
    machines.succeeds(machines.on_server("fedsim", "resume", str(out)))


def test_each_main_method_runs_on_real_nodes(tmp_path, monkeypatch, capsys):
    (server := tmp_path / "server").mkdir()
    monkeypatch.chdir(server)
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, "127.0.0.1")
    (port,) = free_ports(1)

    def deploy(method: str) -> str:
        assert main(["deploy", *settings(method), REQUIRED, f"out={method}", "--tls", "--port", str(port)]) == 0
        return capsys.readouterr().out

    gossip, *others = SYNCHRONOUS | ASYNCHRONOUS
    with LocalDeployment(tmp_path) as processes:
        machines = Machines(processes, deploy(gossip), port)
        (words,) = machines.of("fedsim", "superlink")
        superlink = processes.start_superlink(Command("superlink", words, server / "deployment/home"))
        for words in machines.of("flwr", "supernode"):
            machines.succeeds(machines.on_server(*words))
        for node in range(2):
            machines.start_node(node, port)
        with Relay(server / "deployment", port) as relay:
            run_with_kills(machines, superlink, relay, server / gossip)
            for method in others:
                words = Machines(processes, deploy(method), port).of("flwr", "run")[0]
                machines.succeeds(machines.on_server(*words))

    assert "Uvicorn running on https://127.0.0.1" in superlink.log.read_text()
    for method in SYNCHRONOUS:
        assert main(["run", *settings(method), f"out=simulated/{method}"]) == 0
        files = ["model.safetensors"]
        if method == gossip:
            files += [f"own_models/{peer}.safetensors" for peer in range(3)]
        for file in files:
            assert difference(load_file(f"{method}/{file}"), load_file(f"simulated/{method}/{file}")) <= 1e-6, method
    for method in ASYNCHRONOUS:  # their models depend on the order of arrivals
        run = fedsim.load(method)
        assert run.summary["stopped"] == "rounds"
        assert set(run.events.outcome) <= {"applied", "pending"}
        assert run.metrics.loss.iloc[-1] < run.metrics.loss.iloc[0]
