"""A Slurm cluster of one node. It has network and PID namespaces of its own, and all its files are in one folder."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

UNSHARE = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]

CONFIG = """
ClusterName=test
SlurmctldHost={node}(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}
SlurmdSpoolDir={folder}
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
PlugStackConfig={folder}/plugstack.conf
MailProg=/bin/true
ProctrackType=proctrack/pgid
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=batch_sched_delay=0,sched_interval=2
SlurmdParameters=config_overrides
MessageTimeout=60
NodeName={node} NodeAddr=127.0.0.1 CPUs=16 RealMemory=64000
PartitionName=all Nodes={node} Default=YES
"""

DAEMONS = """
exec > daemons.log 2>&1
ip link set lo up
ip address add 127.0.0.2/8 dev lo  # getaddrinfo finds no address if there is only 127.0.0.1
munged --foreground --force --key-file=munge.key --socket="$PWD/munge.socket" \
    --pid-file=munge.pid --seed-file=munge.seed &
until [ -S munge.socket ]; do sleep 0.1; done
slurmctld -D &
slurmd -D &
wait
"""


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition. The limit only ends a test that hangs."""
    end = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < end, f"still waiting for {what}"
        time.sleep(0.1)


class Slurm(NamedTuple):
    """A running cluster: a process in its network namespace, and its ``slurm.conf``."""

    pid: int
    config: Path

    def shell(self, line: str) -> str:
        """Run a line such as ``sbatch ...`` in the current folder, and return what it prints."""
        words = ["nsenter", f"--target={self.pid}", "--net", "sh", "-c", line]
        environment = {**os.environ, "SLURM_CONF": str(self.config)}
        return subprocess.run(words, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@contextmanager
def running_slurm(folder: Path) -> Iterator[Slurm]:
    """Start a cluster, or skip the test. Its daemons and jobs end with the block."""
    programs = ("slurmctld", "slurmd", "sbatch", "munged", "unshare", "nsenter", "ip")
    if missing := [each for each in programs if shutil.which(each) is None]:
        pytest.skip(f"needs {', '.join(missing)}; CONTRIBUTING.md names the packages for Slurm")
    if os.geteuid() != 0 or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("needs root, and the right to create network and PID namespaces")
    config = folder / "slurm.conf"
    config.write_text(CONFIG.format(node=socket.gethostname().partition(".")[0], folder=folder))
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused, but version 2 would need systemd
    (folder / "munge.key").touch(0o600)
    (folder / "munge.key").write_bytes(os.urandom(128))
    environment = {**os.environ, "SLURM_CONF": str(config)}
    with subprocess.Popen([*UNSHARE, "sh", "-c", DAEMONS], cwd=folder, env=environment) as daemons:
        try:
            slurm = Slurm(daemons.pid, config)
            wait_until((folder / "munge.socket").exists, "munge")
            wait_until(lambda: slurm.shell("sinfo -h -o %t || true") == "idle", "Slurm's node")
            yield slurm
        finally:
            daemons.kill()
