"""Nothing that only Linux or x86 has is needed by a run, a sweep, a report, a figure, a list or the self-check."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

OTHER_SYSTEM = """
import builtins, ctypes, importlib.abc, io, os, socket, sys, _socket
import psutil._common

psutil._common.open = open  # psutil has other code for each system, and that for Linux must read /proc

class Missing(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name == "fedsim.training.native._steps":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

class OtherLibrary(ctypes.CDLL):
    def __getattr__(self, name):
        if name in ("mallopt", "malloc_trim"):
            raise AttributeError(name)
        return super().__getattr__(name)

def without_linux_files(function):
    def wrapped(path, *more, **named):
        if isinstance(path, (str, bytes, os.PathLike)) and os.fsdecode(path).startswith(("/proc", "/dev/shm", "/sys")):
            raise FileNotFoundError(2, "No such file or directory", path)
        return function(path, *more, **named)
    return wrapped

sys.meta_path.insert(0, Missing())
ctypes.CDLL = OtherLibrary
for name in ("sched_getaffinity", "memfd_create", "posix_fallocate", "pidfd_open", "copy_file_range"):
    delattr(os, name)
for module in (socket, _socket):
    for name in ("AF_UNIX", "CMSG_LEN", "SO_PEERCRED"):
        if hasattr(module, name):
            delattr(module, name)
io.open = builtins.open = without_linux_files(open)
for name in ("open", "listdir", "readlink", "stat", "scandir"):
    setattr(os, name, without_linux_files(getattr(os, name)))
"""
"""As ``sitecustomize.py``: takes away what other systems lack, from this process and those that it starts."""

COMMANDS = """
import sys
from fedsim.cli.main import main

for words in sys.argv[1:]:
    status = main(words.split())
    if status:
        sys.exit(f"{words}: {status}")
"""


def run_all(folder: Path, *commands: str) -> str:
    """What commands print on another system, one after the other; fails with what they say if one does."""
    (folder / "sitecustomize.py").write_text(OTHER_SYSTEM)
    done = subprocess.run(
        [sys.executable, "-c", COMMANDS, *commands], cwd=folder, capture_output=True, text=True, check=False,
        env=os.environ | {"PYTHONPATH": str(folder), "OMP_NUM_THREADS": "1"},
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_run_what_is_made_of_it_and_a_sweep(tmp_path: Path) -> None:
    run = "run rounds=2 clients=4 cohort=2 model=logistic out=run"
    sweep = "run -m problem=quadratic rounds=2 clients=4 seed=0,1 out=sweep"
    text = run_all(tmp_path, sweep, run, "report run", "plot time run", "list pool", "doctor")
    pieces = "4 updates", "figure: run/figures/time.png", "native kernel: not available", "for any group size: yes"
    for piece in (*pieces, "2 runs in sweep"):
        assert piece in text
