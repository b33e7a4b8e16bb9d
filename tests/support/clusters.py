"""Ray clusters with a job server and an autoscaler, in namespaces of their own.

The network has only the loopback interface. The process ids are separate, too, so that all processes end with the
first one.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

ADDRESS = "127.0.0.1:6379"
NAMESPACES = ["unshare", "-rnpf", "--kill-child", "--mount-proc", "sh", "-c", 'ip link set lo up && "$@"', "sh"]

START = """
import os, subprocess, sys
from support.clusters import ADDRESS, ports, start_cluster, submit, shell
"""

SITE = """
import os, sys
# With ray[default], a node takes seconds longer to start, and gives up on a busy machine. Only a job server needs it.
if not {job_server} or any(word.endswith("monitor.py") for word in sys.orig_argv):
    sys.modules["opencensus"] = None

# A node gives its agents 15 s to write their ports to files, which is too short on a busy machine.
if any(word.endswith(("dashboard/agent.py", "agent/main.py")) for word in sys.orig_argv[:3]):
    flags = dict(word[2:].partition("=")[::2] for word in sys.orig_argv)
    # Each node gets its own copy of a job's working folder. On one machine, a new node would replace that of the head.
    sys.argv[:] = [word + flags["node-id"][-5:] * word.startswith("--runtime-env-dir=") for word in sys.argv]
    files = dict(metrics_agent="grpc", metrics_export="metrics-export", dashboard_agent_listen="listen")
    for name, flag in (files | dict(runtime_env_agent="runtime-env-agent")).items():
        if (port := flags.get(flag + "-port")) and (port != "0" or name in files):
            with open("%s/%s_port_%s" % (flags["session-dir"], name, flags["node-id"]), "w") as file:
                file.write(str(int(port) or -1))

def note(event, arguments):
    if event == "os.utime" and "/.cluster-" in str(arguments[0]) and "--raylet-name" in " ".join(sys.orig_argv):
        with open({log!r}, "a") as file:
            print(os.getpid(), os.environ.get("CUDA_VISIBLE_DEVICES"), file=file)
sys.addaudithook(note)
"""


def in_namespaces(script: str, folder: Path, job_server: bool = False) -> None:
    """Run a script with the functions of this module in ``folder``, and fail if it fails.

    The file ``tasks.txt`` there gets the process id and the GPUs of each run that is made as a task of Ray.
    """
    try:
        subprocess.run([*NAMESPACES, "true"], capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs unshare, ip and user namespaces")
    with tempfile.TemporaryDirectory(prefix="r", dir="/tmp", ignore_cleanup_errors=True) as short:
        # Without this file, the dashboard sends requests to the metadata addresses of clouds.
        Path(short, "ray_bootstrap_config.yaml").write_text("max_workers: 1\n")
        Path(short, "sitecustomize.py").write_text(SITE.format(job_server=job_server, log=str(folder / "tasks.txt")))
        variables = {"HOME": short, "RAY_TMPDIR": short, "RAY_USAGE_STATS_ENABLED": "0"}
        variables["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # nodes use the loopback interface
        for limit in ("STARTUP_TIMEOUT_S", "SUBPROCESS_MODULE_WAIT_READY_TIMEOUT"):  # for a busy machine
            variables[f"RAY_DASHBOARD_{limit}"] = "600"
        variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables["PYTHONPATH"] = os.pathsep.join([short, str(Path(__file__).parents[2])])
        start = f"import sys; sys.path.append({str(Path(__file__).parents[1])!r}){START}"
        done = subprocess.run(
            [*NAMESPACES, sys.executable, "-c", start + textwrap.dedent(script)], cwd=folder,
            env=os.environ | variables, capture_output=True, text=True, check=False, timeout=1500,
        )  # fmt: skip
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-6000:]


def start_cluster(**resources: int) -> None:
    """Start a head without cores, whose autoscaler may add one node with these resources.

    This is what ``ray.cluster_utils.AutoscalingCluster`` does, which needs a file that Ray's wheel lacks.
    """
    assert os.getppid() == 1, "only for in_namespaces"
    head = {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0}
    worker = head | {"resources": {**resources, "object_store_memory": 10**8}, "min_workers": 0, "max_workers": 1}
    provider = {"type": "fake_multinode", "use_node_id_as_ip": True, "disable_node_updaters": True}
    lists = ["cluster_synced_files", "initialization_commands", "setup_commands", "head_setup_commands"]
    lists += ["worker_setup_commands", "head_start_ray_commands", "worker_start_ray_commands"]
    config = {
        "cluster_name": "test", "max_workers": 2, "idle_timeout_minutes": 10, "upscaling_speed": 1.0, "auth": {},
        "provider": provider | {"disable_launch_config_check": True}, "head_node_type": "ray.head.default",
        "available_node_types": {"ray.head.default": head, "worker": worker}, "file_mounts": {},
        **{name: [] for name in lists},
    }  # fmt: skip
    (file := Path.home() / "autoscaler.json").write_text(json.dumps(config))
    command = f"RAY_FAKE_CLUSTER=1 ray start --head --autoscaling-config={file} --num-cpus=0 {ports(20000)}"
    subprocess.run(f"{command} --object-store-memory={10**8}", shell=True, check=True)


class Machine:
    """A node with its own processes and its own folder for Ray. Number 0 is the head, on which commands run."""

    def __init__(self, number: int, cores: int = 1, hidden: str = "", variables: str = "") -> None:
        assert os.getppid() == 1, "only for in_namespaces"
        start = f"ray start --block --num-cpus={cores} --object-store-memory={10**8} {ports(20000 + 1000 * number)}"
        if number == 0:
            command = ["sh", "-c", f"{variables} {start} --head --include-dashboard=false"]
        else:
            mounts = "".join(f"mount -t tmpfs none {each} && " for each in ("$RAY_TMPDIR/ray", hidden) if each)
            start += f" --address={ADDRESS} --node-ip-address=127.0.0.{number + 1}"
            start = f"{mounts} NODE={number} RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=1 {variables} {start}; true"
            command = shlex.split(f"unshare -mpf --kill-child --mount-proc sh -c {shlex.quote(start)}")
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
        assert any("--block" in line for line in self.process.stdout), "the node has not started"

    def kill(self) -> None:
        os.killpg(self.process.pid, 9)
        self.process.wait()


def ports(first: int) -> str:
    """Return flags of ``ray start``. With these, the ports of a node's agents are known before they run."""
    names = ("dashboard-agent-grpc", "dashboard-agent-listen", "metrics-export", "runtime-env-agent", "min-worker")
    flags = [f"--{name}-port={port}" for port, name in enumerate(names, first)]
    return " ".join([*flags, f"--max-worker-port={first + 999}"])


def shell(command: str) -> tuple[int, str]:
    """Return the exit status and the output of a command."""
    done = subprocess.run(command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    return done.returncode, done.stdout


def submit(command: str) -> str:
    """Run a command as a job with the working folder ``work``, and return its output."""
    status, output = shell(f"ray job submit --address http://127.0.0.1:8265 --working-dir work -- {command}")
    assert status == 0, output
    return output


def kill_workers(pool) -> list[int]:
    """Kill the workers of an open Ray pool, and return their process ids.

    The workers are asked for their ids. A search by process title does not always find those of a shared cluster.
    """
    import ray

    ids = ray.get([each.actor.__ray_call__.remote(lambda worker: os.getpid()) for each in pool._handles])
    for each in ids:
        os.kill(each, signal.SIGKILL)
    return ids
