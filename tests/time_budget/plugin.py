"""The options ``--budget`` and ``--record`` of pytest."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

import pytest

from time_budget import selection, times
from time_budget.history import Change, History
from time_budget.times import Case


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--budget", choices=["test", "check", "check-rest"], help="run the cases of this target of make")
    parser.addoption("--changed", action="append", metavar="FILE", help="select as if only these files had changed")
    parser.addoption("--record", action="store_true", help=f"write the times of the passed cases to {times.PATH}")
    parser.addini("always_in_ci", "the ids of tests that `make check` always runs; * is any text", type="linelist")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.budget or config.option.record:
        config.pluginmanager.register(TimedSession(config))


class TimedSession:
    """Selects, counts and times the cases. With xdist, the workers select, and the main process reports."""

    def __init__(self, config: pytest.Config) -> None:
        self.config = config
        self.folders: list[str] = []
        self.named: list[str] = []  # files, tests and cases
        for argument in config.args:
            path, separator, name = argument.partition("::")
            location = config.invocation_params.dir / path
            if not location.exists():
                raise pytest.UsageError(f"{path}: no such file or folder")
            if location.is_file() and not location.match("test_*.py"):
                raise pytest.UsageError(f"{path}: is no test file; name files or folders of tests/")
            if location.is_dir():
                self.folders.append(os.path.join(os.path.abspath(location), ""))
            else:
                self.named.append(os.path.relpath(location, config.rootpath) + separator + name)
        self.collected: list[str] = []
        self.measured = Counter[Case]()
        self.passed: set[Case] = set()

    @cached_property
    def history(self) -> History:
        return History(self.config.rootpath)

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> None:
        """Collect all tests, so that a folder gets the cases that it has in the whole selection."""
        if self.config.option.budget and self.folders:
            self.config.args = [str(self.config.rootpath / "tests")]

    @pytest.hookimpl(tryfirst=True)  # before `-k` deselects
    def pytest_collection_modifyitems(self, session: pytest.Session, items: list[pytest.Item]) -> None:
        self.collected = [item.nodeid for item in items]
        if hasattr(self.config, "workeroutput"):
            self.config.workeroutput["collected"] = self.collected
        if not (self.config.option.budget and self.folders):
            return
        cases = {item: Case.of(item.nodeid) for item in items}
        chosen = self._select(cases, session)
        kept = {item for item in items if cases[item] in chosen and str(item.path).startswith(tuple(self.folders))}
        kept |= _matching(self.named, cases, session)
        self.config.hook.pytest_deselected(items=[item for item in items if item not in kept])
        items[:] = [item for item in items if item in kept]

    def _select(self, cases: Mapping[pytest.Item, Case], session: pytest.Session) -> set[Case]:
        local = {item: case for item, case in cases.items() if not item.get_closest_marker("external")}
        oracles = {case for item, case in cases.items() if item.get_closest_marker("oracle")}
        of_test = self._fill(selection.TEST, local, self.history.latest_change(), oracles)
        if self.config.option.budget == "test":
            return of_test
        always = {cases[item] for item in _matching(self.config.getini("always_in_ci"), cases, session)}
        of_check = self._fill(selection.CHECK, cases, self.history.change_since_release(), of_test | always)
        if self.config.option.budget == "check":
            return of_check
        return of_check - of_test

    def _fill(
        self, budget: selection.Budget, cases: Mapping[pytest.Item, Case], change: Change, required: set[Case]
    ) -> set[Case]:
        if files := self.config.option.changed:
            change = Change(files, self.history.closeness(files), ())
        pages = {case for item, case in cases.items() if item.name.partition("[")[2][:-1] in change.files}
        return selection.select(cases.values(), self.history.times, budget, change, required, pages)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self.collected = getattr(node, "workeroutput", {}).get("collected", self.collected)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        case = Case.of(report.nodeid)
        self.measured[case] += report.duration
        if report.when == "call" and report.passed:
            self.passed.add(case)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if hasattr(self.config, "workeroutput"):
            return
        existing = self._existing()
        terminalreporter.write_line(f"Ran {len(self.measured):,} of all {len(existing):,} cases.")
        if self.config.option.record:
            recorded = {case: seconds for case, seconds in self.history.times.items() if case in existing}
            speed = times.speed_of_machine()
            measured = {case: speed * self.measured[case] for case in self.passed}
            (self.config.rootpath / times.PATH).write_text(times.as_text(times.updated(recorded, measured)))
        elif unknown := self.passed - self.history.times.keys():
            files = " ".join(sorted({case.file for case in unknown}))
            terminalreporter.write_line(f'To record the times of the new cases: make all T="{files}"')

    def _existing(self) -> set[Case]:
        """Return the collected cases, and the recorded ones of the files that were not collected whole."""
        collected = set(map(Case.of, self.collected))
        whole = {case.file for case in collected} - {each.partition("::")[0] for each in self.named if "::" in each}
        others = {case for case in self.history.times if case.file not in whole}
        return collected | {case for case in others if (self.config.rootpath / case.file).exists()}


def _matching(ids: list[str], items: Collection[pytest.Item], session: pytest.Session) -> set[pytest.Item]:
    """Return the items of these files, tests or cases. An id without any is an error of the collection."""
    found = set()
    for each in ids:
        pattern = re.compile(re.escape(each).replace(r"\*", ".*") + r"($|::|\[)")
        of_id = {item for item in items if pattern.match(item.nodeid)}
        if not of_id:  # an exception would only show as a crash of xdist's worker
            text = f"{each}: no such test; correct it in the command, or in always_in_ci of pyproject.toml"
            session.ihook.pytest_collectreport(report=pytest.CollectReport(each, "failed", text, []))
        found |= of_id
    return found
