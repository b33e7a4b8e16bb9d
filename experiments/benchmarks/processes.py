"""Makes measurements in new processes, and reads the processor time and the memory of processes on Linux."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

PROC = Path("/proc")


def in_new_process(module: str, *arguments: object) -> Any:
    """Run a module as a program, and return the last line of its output, read as JSON; None without any output.

    Raises:
        RuntimeError: with the end of its output, if the process fails.
    """
    command = [sys.executable, "-m", module, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command[2:])}: {done.stderr[-2000:]}")
    return json.loads(done.stdout.splitlines()[-1]) if done.stdout else None


def tree(root: int) -> list[int]:
    """Return the ids of the process ``root`` and all its descendants; an empty list if it does not exist."""
    children: dict[int, list[int]] = defaultdict(list)
    for entry in PROC.iterdir():
        if entry.name.isdigit():
            try:
                # The line is "id (name) state parent ...", and the name may contain blanks and brackets.
                parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            except OSError:  # it has ended meanwhile
                continue
            children[parent].append(int(entry.name))
    found = [root] if (PROC / str(root)).exists() else []
    for each in found:
        found += children[each]
    return found


def cpu_seconds(processes: list[int]) -> float:
    """Return the processor seconds that these processes have used so far, in all threads.

    They are read from the processes' clocks, which count nanoseconds. The numbers in /proc only count units of 10 ms.
    """
    total = 0.0
    for process in processes:
        try:
            total += time.clock_gettime(_clock_of(process))
        except OSError:  # it has ended meanwhile
            continue
    return total


def _clock_of(process: int) -> int:
    """Return the number of another process's processor clock, as clock_getcpuclockid(3) does, which Python lacks.

    Linux defines the number: the inverted process id, a bit that is set for single threads, and two bits for the kind
    of clock, of which 2 means processor time.
    """
    return (~process << 3) | 2


def memory_bytes(processes: list[int]) -> int:
    """Return the memory of these processes (bytes). Memory that they share is counted once (PSS)."""
    total = 0
    for process in processes:
        try:
            lines = (PROC / str(process) / "smaps_rollup").read_text().splitlines()
        except OSError:  # it has ended meanwhile
            continue
        total += sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total


def peak_bytes(process: int | str = "self") -> int:
    """Return the largest memory that a process has had so far (bytes). getrusage() would include its parent's."""
    for line in (PROC / str(process) / "status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return 1024 * int(line.split()[1])
    raise OSError(f"there is no VmHWM in /proc/{process}/status")
