"""What has changed, and which test files Git's history ties to that change."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path
from posixpath import dirname
from typing import NamedTuple

from time_budget import times
from time_budget.times import Case


class Change(NamedTuple):
    files: Collection[str]
    closeness: Counter[str]
    """Points by test file."""
    new_cases: Collection[Case]
    """The cases whose times were first recorded during the change."""


NO_CHANGE = Change((), Counter(), ())

UNCOMMITTED = "uncommitted"


class History:
    """The files of all commits, under today's names. It is empty outside a clone, or without Git."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._tests = {path.relative_to(root).as_posix() for path in root.glob("tests/**/test_*.py")}
        self.commits: dict[str, set[str]] = {}  # the newest first
        self.renamed: dict[str, str] = {}
        self._add(UNCOMMITTED, self._git("diff", "-M", "-l0", "--name-status", "HEAD", "--").splitlines())
        for entry in self._git("log", "-M", "-l0", "--name-status", "--topo-order", "--format=%x00%H").split("\0")[1:]:
            commit, *rows = entry.splitlines()
            self._add(commit, filter(None, rows))
        self.times: dict[Case, float] = {}
        if (root / times.PATH).exists():
            self.times = self._parse_times((root / times.PATH).read_text())

    def latest_change(self) -> Change:
        """Return what is uncommitted, or else the last commit. A file counts once it has been added to Git."""
        if self.commits[UNCOMMITTED]:
            return self._since("HEAD")
        return self._since("HEAD~1")

    def change_since_release(self) -> Change:
        """Return all that has changed since the commit that added the newest folder of ``tests/releases``."""
        versions = re.findall(r"(?m)/(\d+(?:\.\d+)+)$", self._git("ls-tree", "HEAD", "tests/releases/"))
        if not versions:
            return NO_CHANGE
        newest = max(versions, key=lambda version: [*map(int, version.split("."))])
        return self._since(self._git("rev-list", "HEAD", "--", f"tests/releases/{newest}").split()[-1])

    def closeness(self, files: Iterable[str]) -> Counter[str]:
        """Return points by test file. Each file shares one point among the test files of its commits."""
        points = Counter[str]()
        for file in sorted(files):
            shares = self._shares(commit for commit in self.commits.values() if file in commit)
            if not shares:  # a file that was never committed with a test takes the commits of its folder
                beside = {each for each in self.renamed.values() if dirname(each) == dirname(file)}
                shares = self._shares(commit for commit in self.commits.values() if commit & beside)
            total = shares.total()
            points.update({test: share / total for test, share in shares.items()})
        return points

    def _since(self, base: str) -> Change:
        files = set(self._git("diff", "-M", "-l0", "--name-only", base, "--").splitlines())
        if not files:
            return NO_CHANGE
        # Edited test files share a point per commit, or one edit of all of them would outweigh the source.
        commits = [UNCOMMITTED, *self._git("rev-list", f"{base}..HEAD").split()]
        points = self._shares(self.commits[each] for each in commits) + self.closeness(files - self._tests)
        return Change(files, points, self.times.keys() - self._cases_at(base))

    def _shares(self, commits: Iterable[set[str]]) -> Counter[str]:
        """Return points by test file. Each commit shares one point among those of its test files that still exist."""
        points = Counter[str]()
        for commit in commits:
            tests = sorted(commit & self._tests)  # all processes need the same sums
            points.update({test: 1 / len(tests) for test in tests})
        return points

    def _cases_at(self, base: str) -> Collection[Case]:
        """Return the recorded cases of a commit, or the first that were recorded after it."""
        for commit in (base, *self._git("rev-list", "--reverse", f"{base}..HEAD", "--", times.PATH).split()):
            if text := self._git("show", f"{commit}:{times.PATH}"):
                return self._parse_times(text)
        return self.times

    def _parse_times(self, text: str) -> dict[Case, float]:
        moved = {old: new for old, new in self.renamed.items() if not (self.root / old).exists()}
        return {case._replace(file=moved.get(case.file, case.file)): each for case, each in times.parse(text).items()}

    def _add(self, commit: str, rows: Iterable[str]) -> None:
        """Add an older commit, from rows with a status, a path, and after a rename the new path."""
        paths = [row.split("\t")[1:] for row in rows]
        today = {each[0]: self.renamed.get(each[-1], each[-1]) for each in paths}
        self.commits[commit] = set(today.values())
        self.renamed |= today

    def _git(self, *words: str) -> str:
        command = ["git", "--git-dir=.git", "-c", "core.quotePath=false", "-c", "log.showSignature=false", *words]
        try:
            return subprocess.check_output(command, cwd=self.root, text=True, stderr=subprocess.DEVNULL)
        except (OSError, subprocess.CalledProcessError):
            return ""
