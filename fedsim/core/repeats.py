"""Prints each warning once for a command, and keeps all warnings of a run for its ``run.log``.

A script is one command, and so is each cell of a notebook. A program's own handlers for logging still get the
warnings of every run.
"""

from __future__ import annotations

import contextlib
import logging
import re
import sys
from collections.abc import Iterator

from fedsim.core.errors import COLLECTED

__all__: list[str] = []

logger = logging.getLogger("fedsim")

TERMINAL = logging.lastResort or logging.NullHandler()
"""Prints warnings on the standard error stream."""

_shown: dict[int, set[str]] = {}


def shown_texts() -> set[str]:
    """Return the set of the texts that the present command has printed."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if (cell := getattr(shell, "execution_count", 0)) not in _shown:
        _shown.clear()
    return _shown.setdefault(cell, set())


def is_new(text: str) -> bool:
    """Return whether the command has not printed a text yet. From now on, it counts as printed."""
    shown = shown_texts()
    was_shown = text in shown
    shown.add(text)
    return not was_shown


def print_for_a_run(text: str) -> None:
    """Print a warning of a sweep's run, unless the command has printed it, also with other numbers."""
    if text in shown_texts():
        return
    if _without_numbers(text) in map(_without_numbers, shown_texts()):
        text = "Further warnings differ only in their numbers. See the run.log of each run."
    if is_new(text):
        print(text, file=sys.stderr, flush=True)


def _without_numbers(text: str) -> str:
    return re.sub(r"\b\d(?:[.,]? ?\d|e[+-]\d)*", "0", text)


def _mark(record: logging.LogRecord) -> bool:
    if record.levelno == logging.WARNING:
        record.fedsim_repeated = not is_new(text := record.getMessage())
        for texts in COLLECTED:
            texts[text] = None
    return True


def _is_first(record: logging.LogRecord) -> bool:
    return not getattr(record, "fedsim_repeated", False)


@contextlib.contextmanager
def without_repeats() -> Iterator[None]:
    """Context in which a warning is not printed if the command has printed it before."""
    with contextlib.ExitStack() as stack:
        if _mark not in logger.filters:
            for owner, function in ((logger, _mark), (TERMINAL, _is_first)):
                owner.addFilter(function)
                stack.callback(owner.removeFilter, function)
        yield


@contextlib.contextmanager
def run_warnings() -> Iterator[None]:
    """Context of one run, from the creation of its parts on: :func:`without_repeats`, and :func:`warnings_so_far`."""
    is_outermost = not COLLECTED
    if is_outermost:
        COLLECTED.append({})
    try:
        with without_repeats():
            yield
    finally:
        if is_outermost:
            COLLECTED.clear()


def warnings_so_far() -> list[str]:
    """Return the warnings of the present run, also those that ``warn_once`` has logged for an earlier run."""
    return [text for texts in COLLECTED for text in texts]
