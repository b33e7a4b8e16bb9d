"""Runs the tests that reach a mutant, until one fails. Each attempt is a fork, which need not import torch again."""

from __future__ import annotations

import collections
import contextlib
import importlib
import json
import marshal
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest

from experiments.mutants.reach import first_probes, read_files, read_tests

LIBRARIES = ("torch", "pandas", "pyarrow.parquet", "scipy.stats", "matplotlib.figure", "hydra", "hypothesis")

HANGING_SECONDS = 60
"""A test of `make test` takes a few seconds at most."""


def try_all(folder: str, sample: str, job: str, jobs: str, limit: str) -> None:
    """Write the result of every ``jobs``-th mutant. An undecided one goes on if ``limit`` allows further tests."""
    for name in LIBRARIES:
        importlib.import_module(name)
    tests = [test for test in read_tests(Path(folder, "reach")) if not test["failed"]]
    for test in tests:
        test["reached"] = set(test["reached"])
    first = first_probes(read_files(Path(folder, "reach")))
    for mutant in json.loads(Path(sample).read_text())[int(job) :: int(jobs)]:
        path = Path(folder, "results", f"{mutant['name']}.json")
        result = {"verdict": "undecided", "passed": 0}
        if path.exists():
            result = json.loads(path.read_text())
        if result["verdict"] == "undecided" and "test" not in result:
            reaching = _nearest_first(Path(mutant["file"]), first[mutant["file"]] + mutant["line"], tests)
            result = _judge(mutant, reaching, result["passed"], float(limit))
            path.write_text(json.dumps(result))
            print(f"{result['verdict']:10}{mutant['name']}", flush=True)


def _nearest_first(file: Path, probe: int, tests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the tests that reach a probe. Cheap ones come first, and those that are named after its file."""
    reaching = sorted((test for test in tests if probe in test["reached"]), key=lambda test: test["seconds"])
    cases: collections.Counter[str] = collections.Counter()

    def cost(test: dict[str, Any]) -> float:
        function = test["name"].partition("[")[0]
        cases[function] += 1  # a further case of one test rarely finds more
        nearness = 1 + 20 * (file.stem in test["name"]) + 4 * (f"/{file.parent.name}/" in function)
        return (test["seconds"] + 0.05) * cases[function] / nearness

    return sorted(reaching, key=cost)


def _judge(mutant: dict[str, Any], tests: list[dict[str, Any]], passed: int, limit: float) -> dict[str, Any]:
    names, seconds = [], 0.0
    for test in tests:
        seconds += test["seconds"]
        if seconds <= limit:
            names.append(test["name"])
    path = str(Path(mutant["file"]).resolve())
    code = {path: compile(mutant["text"], path, "exec", dont_inherit=True)}
    while passed < len(names):
        status, last = _run(names[passed:], code)
        if status == 0:
            break
        if status is None:
            return {"verdict": "undecided", "passed": passed, "test": last}
        end = names.index(last) + 1
        if _run(names[passed:end], {})[0] == 0:  # otherwise the test fails without the mutant, too
            return {"verdict": "caught", "passed": end - 1, "test": last}
        passed = end
    if len(names) < len(tests):
        return {"verdict": "undecided", "passed": max(passed, len(names))}
    return {"verdict": "survived", "passed": len(names)}


def _run(names: list[str], code: dict[str, Any]) -> tuple[int | None, str]:
    """Return the exit status of these tests, or None if one hangs, and the last test that has started."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        Path(folder, "code").write_bytes(marshal.dumps(code))
        started = Path(folder, "started")
        started.write_text(names[0])
        pid = os.fork()
        if pid == 0:
            try:
                os._exit(_pytest(names, folder))
            finally:
                os._exit(1)
        try:
            while time.time() < started.stat().st_mtime + HANGING_SECONDS:
                ended, status = os.waitpid(pid, os.WNOHANG)
                if ended:
                    return status, started.read_text()
                time.sleep(0.05)
            return None, started.read_text()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)


def _pytest(names: list[str], folder: str) -> int:
    os.setpgid(0, 0)
    os.environ["REPLACED_CODE"] = folder
    sys.modules["sitecustomize"].replace_code(folder)
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        os.dup2(os.open(os.devnull, os.O_RDWR), stream.fileno())
    size = 8  # growing batches: to collect all files takes longer than to catch most mutants
    while names:
        batch, names, size = names[:size], names[size:], 4 * size
        files = sorted({name.partition("::")[0] for name in batch})
        options = ["-x", "--tb=no", "-p", "no:cacheprovider", f"--basetemp={folder}/tests"]
        if status := pytest.main([*options, *files], [_Selection(batch, Path(folder, "started"))]):
            return status
    return 0


class _Selection:
    """A plugin of pytest that runs these tests in this order, and writes the name of each to ``started``."""

    def __init__(self, names: list[str], started: Path) -> None:
        self.names, self.started = names, started
        started.write_text(names[0])

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in self.names if name in by_name]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.started.write_text(nodeid)
