"""Reads and writes the recorded seconds of all cases.

A test file's path is followed by one indented line for each test: its name, then each time with the cases that take it.
"""

from __future__ import annotations

import itertools
import math
import re
import timeit
import zlib
from collections.abc import Mapping
from typing import NamedTuple

PATH = "tests/seconds.txt"

STEPS = [digit * 10**power / 100 for power in range(6) for digit in (1, 2, 3, 5)]
"""The times that are stored, from 0.01 s."""

WARM_UP = 5
"""The seconds that the first cases of a call may lose to imports and empty caches."""


class Case(NamedTuple):
    file: str
    test: str
    parameters: str

    @classmethod
    def of(cls, node_id: str) -> Case:
        """Return the case with this id of pytest. Parameters that are more than a short word become a checksum."""
        file, _, name = node_id.partition("::")
        test, _, rest = name.partition("[")
        parameters = rest.removesuffix("]")
        if rest and not re.fullmatch(r"[\w./=-]{1,24}", parameters):
            parameters = f"#{zlib.crc32(parameters.encode()):08x}"[:7]
        return cls(file, test, parameters)


def parse(text: str) -> dict[Case, float]:
    times, file = {}, ""
    for line in text.splitlines():
        if not line or line.startswith(("<<<", "|||", "===", ">>>")):  # either side of a merge conflict will do
            continue
        if not line.startswith("\t"):
            file = line
            continue
        _, test, *groups = line.split("\t")
        for seconds, *cases in map(str.split, groups):
            for parameters in cases or [""]:
                times[Case(file, test, parameters)] = float(seconds.removesuffix("s"))
    return times


def as_text(times: Mapping[Case, float]) -> str:
    lines = []
    for file, of_file in itertools.groupby(sorted(times), lambda case: case.file):
        lines.append(file)
        for test, of_test in itertools.groupby(of_file, lambda case: case.test):
            line = f"\t{test}"
            for seconds, cases in itertools.groupby(sorted(of_test, key=times.__getitem__), times.__getitem__):
                line += f"\t{seconds:g}s {' '.join(case.parameters for case in cases)}".rstrip()
            lines.append(line)
    return "\n".join(lines) + "\n"


def speed_of_machine() -> float:
    """Return the factor from this machine's seconds to the recorded ones, which are those of an AMD EPYC.

    Without it, a recording on another machine would rewrite all times, and change how many cases fit a budget.
    """
    return 0.006 / min(timeit.repeat("sorted({str(n): [n] for n in range(20_000)})", number=1, repeat=50))


def updated(times: Mapping[Case, float], measured: Mapping[Case, float]) -> dict[Case, float]:
    """Return the times with new measurements. A time stays if it is about right, so that noise makes no diff."""
    new = measured.keys() - times.keys()
    known = measured.keys() - new
    changed = {case for case in known if not math.isclose(measured[case], times[case], rel_tol=0.5, abs_tol=0.03)}
    slower = {case for case in changed if measured[case] > times[case]}
    if sum(measured[case] - times[case] for case in slower) < WARM_UP:
        changed -= slower
    return {**times, **{case: _rounded(measured[case]) for case in new | changed}}


def _rounded(seconds: float) -> float:
    return min(STEPS, key=lambda step: abs(step - seconds))
