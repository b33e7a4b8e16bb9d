"""Prints each kind of a report's warnings once, on the standard error stream."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator

from fedsim.report.wording.opening import counted_warnings
from fedsim.runs.loading import print_warning


def print_by_kind(lines: Iterable[str], listed_in: object) -> None:
    """Print the worst warning of each kind with their count, or all if they are not ``listed_in`` a file or object."""
    for line in counted_warnings(lines, f" in {listed_in}") if listed_in else dict.fromkeys(lines):
        print_warning(line)


@contextlib.contextmanager
def printed_at_the_end(listed_in: object) -> Iterator[list[str]]:
    """Yield a list for warnings, which then go to :func:`print_by_kind`. After an error, all of them are printed."""
    lines: list[str] = []
    try:
        yield lines
    except BaseException:
        print_by_kind(lines, None)
        raise
    if lines:
        sys.stdout.flush()  # the summary comes first, also if both streams go to one file
        print_by_kind(lines, listed_in)
