"""The life of the process that serves a run's tasks, with Flower's real programs."""

from __future__ import annotations

import json
import re
import time
from itertools import groupby

import psutil
import pytest
from flwr.app import Message, Metadata, RecordDict
from flwr.supercore.constant import TaskType
from flwr.supercore.inflatable.inflatable_object import get_object_tree
from flwr.supercore.object_store.in_memory_object_store import InMemoryObjectStore
from flwr.supernode.nodestate.in_memory_nodestate import InMemoryNodeState
from support.machines import Machines

import fedsim
from fedsim.cli.main import main
from fedsim.flower.launch.commands import APP_PROJECT, CONNECTION, Command
from fedsim.flower.launch.local import LocalDeployment, free_ports
from fedsim.flower.programs.task_runner import TaskRunner
from fedsim.runs.storage.directory import in_use

pytestmark = pytest.mark.xdist_group("deploy")

APP = """
import json, os, pathlib, random, time
import numpy as np, torch
from fedsim.flower import with_mods

def observe(message, context, call_next):
    draws = random.random(), np.random.rand(), torch.rand(()).item()
    with open("calls", "a") as file:
        print(json.dumps([os.getpid(), *draws]), file=file)
    action = json.loads(pathlib.Path("plan").read_text()).get(str(len(open("calls").readlines())))
    if action == "crash":
        os._exit(9)
    if action == "fail":
        raise ValueError("planned")
    if action == "hang":
        time.sleep(3600)
    random.seed(0), np.random.seed(0), torch.manual_seed(0)
    return call_next(message, context)

app = with_mods(observe)
"""


def has_exited(process: int) -> bool:
    try:
        return psutil.Process(process).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_one_process_serves_a_run_until_a_task_fails_the_run_ends_or_the_node_is_killed(tmp_path, monkeypatch, capsys):
    server, node, plain_node = (tmp_path / name for name in ("server", "node-0", "node-1"))
    for folder in (server / "app", node, plain_node):
        folder.mkdir(parents=True)
    (server / "app/observed.py").write_text(APP)
    (server / "app/pyproject.toml").write_text(APP_PROJECT.replace("fedsim.flower.client_app", "observed"))
    (node / "plan").write_text(json.dumps({3: "crash", 5: "fail", 7: "hang", 8: "hang"}))
    (plain_node / "plan").write_text("{}")
    monkeypatch.chdir(server)
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, "127.0.0.1")
    (port,) = free_ports(1)

    def calls() -> list[list]:
        return [json.loads(line) for line in (node / "calls").read_text().splitlines(keepends=True) if "\n" in line]

    def deploy(out: str) -> Machines:
        settings = "problem=least_squares", "clients=2", "cohort=2", "rounds=5", "local.steps=1", f"out={out}"
        assert main(["deploy", *settings, "--app", "app", "--tls", "--port", str(port)]) == 0
        return Machines(processes, capsys.readouterr().out, port)

    with LocalDeployment(tmp_path) as processes:
        machines = deploy("finished")
        (words,) = machines.of("fedsim", "superlink")
        processes.start_superlink(Command("superlink", words, server / "deployment/home"))
        for words in machines.of("flwr", "supernode"):
            machines.succeeds(machines.on_server(*words))
        supernode, plain = machines.start_node(0, port), machines.start_node(1, port, "flower-supernode")
        machines.succeeds(machines.on_server(*machines.of("flwr", "run")[0]))
        plain.popen.terminate()
        machines.until(lambda: has_exited(calls()[-1][0]))

        machines.on_server(*deploy("stopped").of("flwr", "run")[0])
        machines.until(lambda: len(calls()) == 7)
        run_id = re.findall(r"\[RUN (\d+)", supernode.log.read_text())[-1]
        machines.succeeds(machines.on_server("flwr", "stop", run_id, CONNECTION))
        machines.until(lambda: has_exited(calls()[-1][0]) and not in_use(server / "stopped"))

        machines.on_server(*deploy("killed").of("flwr", "run")[0])
        machines.until(lambda: len(calls()) == 8)
        supernode.popen.kill()
        machines.until(lambda: has_exited(calls()[-1][0]))

    served_by, *draws = zip(*calls(), strict=True)
    assert [len(list(same)) for _, same in groupby(served_by)] == [3, 2, 1, 1, 1]
    assert [len(set(each)) for each in draws] == [8] * 3
    outcomes = fedsim.load("finished").events.query("outcome != 'pending'").groupby("client")["outcome"].agg(list)
    assert outcomes[0] == ["applied", "failed", "applied", "failed", "applied"]
    assert outcomes[1] == ["applied"] * 5


@pytest.mark.parametrize("why", ["its run has ended", "it has expired"])
def test_a_message_that_is_outdated_after_its_download_is_dropped(why: str):
    state = InMemoryNodeState(InMemoryObjectStore())
    state.set_node_id(2)
    created = time.time() - {"its run has ended": 0, "it has expired": 61}[why]
    message = Message(RecordDict(), metadata=Metadata(7, "old", 1, 2, "", "", created, 60.0, "train"))

    def receive(state, get_run):
        state.create_task(task_type=TaskType.CLIENT_APP, run_id=7, space_id=None, fab_hash="0")
        state.object_store.preregister(7, get_object_tree(message))
        state.store_messages([message])
        return {"its run has ended": None, "it has expired": 7}[why]

    runner = TaskRunner()
    runner._replace_superexec(["flower-superexec", "--parent-pid", "1"])
    runner._receive_and_run(receive, state=state, get_run=None)
    assert not state.get_tasks(statuses=["pending"])
    assert not state.get_messages(dst_node_id=2)
    assert len(state.object_store) == 0
