"""Records which statements each test reaches, and how long it takes.

Each statement first sets a byte of a shared file. Unlike tracing, this is almost free, and includes killed processes.
"""

from __future__ import annotations

import ast
import builtins
import json
import os
import sys
import time
from collections.abc import Generator
from pathlib import Path
from types import CodeType
from typing import Any

import numpy as np
import pytest

LINES = 2000
"""Bytes for each file: more than it has lines."""


def first_probes(files: list[str]) -> dict[str, int]:
    """Return the position of each file's bytes. The probe of a statement is at this position plus its line."""
    return {file: number * LINES for number, file in enumerate(files)}


def read_files(folder: Path) -> list[str]:
    return json.loads((folder / "files.json").read_text())


def with_probes(file: str, first: int) -> CodeType:
    """Compile a file with a probe before each statement of its functions."""
    tree = ast.parse(Path(file).read_text())
    for node in list(ast.walk(tree)):
        if isinstance(node, ast.Module | ast.ClassDef):
            continue
        for field in ("body", "orelse", "finalbody"):
            block = getattr(node, field, None)
            if isinstance(block, list):
                block[:] = [each for statement in block for each in _probed(first, statement)]
    return compile(tree, str(Path(file).resolve()), "exec", dont_inherit=True)


def _probed(first: int, statement: ast.stmt) -> list[ast.stmt]:
    probe = ast.parse(f"__reached__[{first + statement.lineno}] = 1").body[0]
    for node in ast.walk(probe):
        ast.copy_location(node, statement)
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):  # a docstring stays first
        return [statement, probe]
    return [probe, statement]


def _take_reached() -> set[int]:
    memory = np.frombuffer(builtins.__reached__, np.uint8)
    reached = np.flatnonzero(memory)
    memory[reached] = 0
    return set(reached.tolist())


class Recorder:
    """A plugin of pytest that appends a line of JSON for each test to a file in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shared: dict[str, set[int]] = {}  # by the name of a test file or of a fixture
        self.reached: set[int] = set()
        self.outcomes: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator[None, Any, Any]:
        report = yield
        self.shared[collector.nodeid] = _take_reached()
        return report

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        recorded = {test["name"] for test in read_tests(self.folder)}
        items[:] = [item for item in items if item.nodeid not in recorded]

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator[None, Any, Any]:
        self.reached |= _take_reached()
        try:
            return (yield)
        finally:
            if fixturedef.scope != "function":
                self.shared[fixturedef.argname] = _take_reached()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.outcomes.add(report.outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Generator[None, Any, Any]:
        self.reached, self.outcomes = set(), set()
        start = time.monotonic()
        result = yield
        seconds = time.monotonic() - start
        for name in (item.nodeid.partition("::")[0], *item.fixturenames):
            self.reached |= self.shared.get(name, set())
        row = {
            "name": item.nodeid,
            "seconds": seconds,
            "failed": "failed" in self.outcomes,
            "reached": sorted(self.reached | _take_reached()),
        }
        with (self.folder / f"{os.getpid()}.jsonl").open("a") as file:
            print(json.dumps(row), file=file)
        return result


def read_tests(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for path in sorted(folder.glob("*.jsonl")) for line in path.read_text().splitlines()]


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Give each of pytest's processes its own probes, before it imports fedsim."""
    folder = Path(os.environ["REPLACED_CODE"])
    probes = folder / f"{os.getpid()}.probes"
    probes.write_bytes(bytes(len(read_files(folder)) * LINES))
    os.environ["PROBES_FILE"] = str(probes)
    sys.modules["sitecustomize"].share_probes(str(probes))
    early_config.pluginmanager.register(Recorder(folder))
