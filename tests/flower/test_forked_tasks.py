"""The processes of a node's tasks as forks of one template."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os, pathlib, sys
from fedsim.flower.programs.forked_tasks import continue_in_fork
continue_in_fork(pathlib.Path("pipe"), lambda: __import__("numpy.random"))
was_imported = "numpy" in sys.modules
import numpy
print(sys.argv[1], was_imported, os.getpid(), numpy.random.rand(), flush=True)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems start new processes")
def test_each_task_runs_once_with_its_own_random_numbers_also_after_the_template_is_killed(tmp_path: Path) -> None:
    def task(name: str) -> list[str]:
        return subprocess.check_output([sys.executable, "-c", PROGRAM, name], cwd=tmp_path, text=True).split()

    with subprocess.Popen([sys.executable, "-c", PROGRAM, "a"], cwd=tmp_path, stdout=subprocess.PIPE) as template:
        try:
            lines = [template.stdout.readline()]
            (tmp_path / "pipe").open("w").close()  # returns when the template reads
            for name in "bc":
                assert task(name) == []
                lines.append(template.stdout.readline())
        finally:
            template.kill()
    names, were_imported, processes, numbers = zip(*(line.decode().split() for line in lines), strict=True)
    assert (names, were_imported) == (("a", "b", "c"), ("False", "True", "True"))
    assert len(set(processes)) == len(set(numbers)) == 3
    assert task("d")[:2] == ["d", "False"]
