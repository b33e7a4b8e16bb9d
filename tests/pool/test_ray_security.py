"""A Ray that a pool starts refuses every process that does not have its token, and every other user."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable

import psutil
import pytest
import ray
from support import checked, task_input

import fedsim
from fedsim.pool.connection import find_head, token_required
from fedsim.pool.ray import RayPool

OTHER_USER = 54321

STRANGER = """
import encodings.idna, json, os, socket, sys
import grpc._channel  # now: another user may not read the environment
user, token, ports, path = json.load(sys.stdin)
if user:
    os.setgroups([])
    os.setgid(user)
    os.setuid(user)
metadata = [("authorization", f"Bearer {token}")] if token else []
METHODS = ["NodeInfoGcsService/GetAllNodeInfo", "InternalKVGcsService/InternalKVPut", "JobInfoGcsService/AddJob",
           "NodeManagerService/RequestWorkerLease", "NodeManagerService/GetNodeStats", "ObjectManagerService/Pull",
           "CoreWorkerService/PushTask", "CoreWorkerService/GetCoreWorkerStats"]
found = {}
for port in ports:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        for method in METHODS:
            try:
                channel.unary_unary(f"/ray.rpc.{method}")(b"", timeout=20, metadata=metadata)
                code = "OK"
            except grpc.RpcError as error:
                code = error.code().name
            found.setdefault(port, set()).add(code)
try:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(path)
    opened = True
except PermissionError:
    opened = False
print(json.dumps([{port: sorted(codes) for port, codes in found.items()}, opened]))
"""


def asked(user: int, token: str, ports: list[int], path: str) -> tuple[dict[str, list[str]], bool]:
    """What another process gets: the statuses at each port, and whether it could connect to the raylet's socket."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    words = json.dumps([user, token, ports, path])
    done = subprocess.run(
        [sys.executable, "-c", STRANGER], input=words, env=own, stdout=subprocess.PIPE, text=True, check=True
    )
    return tuple(json.loads(done.stdout))


@pytest.mark.xdist_group("ray")
def test_a_private_ray_answers_its_own_processes_only(
    opened: Callable[..., RayPool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "1")
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "1000")
    monkeypatch.setattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER", True)  # as outside of tests
    pool = opened()
    assert ray.cluster_resources()["CPU"] == 1  # a worker for each core of the job, not of the machine
    assert ray.cluster_resources()["object_store_memory"] <= 0.3 * 1000 * 2**20
    pool.submit([task_input(0)])
    assert checked(pool.result(0)).steps == 1
    sockets = [each for each in psutil.net_connections("tcp") if each.status == "LISTEN"]
    # After the sockets: the agent gets its name just before it listens.
    own = {process.pid: process.name() for process in psutil.Process().children(recursive=True)}
    own[os.getpid()] = "driver"
    listening = [each for each in sockets if each.pid in own]
    assert {each.laddr.ip.removeprefix("::ffff:") for each in listening} == {"127.0.0.1"}
    ports = [each.laddr.port for each in listening if "Agent" not in own[each.pid]]
    (node,) = ray.nodes()
    token, path = os.environ["RAY_AUTH_TOKEN"], node["RayletSocketName"]
    for user in (0, OTHER_USER) if os.geteuid() == 0 else (0,):
        codes, socket_opened = asked(user, "", ports, path)
        assert len(codes) == len(ports) >= 5  # the head, two of the node's, the driver, the worker
        others = [port for port, found in codes.items() if "UNAUTHENTICATED" not in found]
        assert not [(own[each.pid], codes[port]) for each in listening if (port := str(each.laddr.port)) in others]
        assert all(set(found) <= {"UNAUTHENTICATED", "UNIMPLEMENTED"} for found in codes.values()), codes
        assert socket_opened == (user == 0)
        assert asked(user, token.swapcase()[::-1], ports, path)[0] == codes
    for each in listening:
        if each.laddr.port not in ports:
            url = f"http://127.0.0.1:{each.laddr.port}/get_or_create_runtime_env"
            with pytest.raises(urllib.error.HTTPError, match="401"):
                urllib.request.urlopen(url, data=b"")
    assert not any(token in " ".join(process.cmdline()) for process in psutil.Process().children(recursive=True))
    assert "UNAUTHENTICATED" not in str(asked(0, token, ports[:1], path)[0])
    head = ray.get_runtime_context().gcs_address
    with token_required(), pytest.raises(fedsim.ConfigError, match=f"the Ray at {head} requires its token"):
        find_head(head)
    assert find_head(head) == head
    pool.close()
    assert "RAY_AUTH_TOKEN" not in os.environ
