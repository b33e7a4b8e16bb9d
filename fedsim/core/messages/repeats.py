"""Decides who gets a warning, and how often. All other code only logs it.

- ``run.log`` gets every warning of its run, also from before the file was open.
- A program's own handlers get every record that is logged.
- Without such handlers, the terminal gets each text once for a command: a script, or a cell of a notebook.
"""

from __future__ import annotations

import contextlib
import logging
import re
import sys
from collections.abc import Callable, Iterator, Mapping

from fedsim.core.messages.terminal import print_wrapped, terminal_width, wrap

logger = logging.getLogger("fedsim")

TERMINAL = logging.lastResort or logging.NullHandler()
"""Prints warnings on the standard error stream."""

PREFIX = "fedsim: "
"""Marks fedsim's lines in the output of a process."""

DIVERGENCE = "divergence"
"""The topic of the warning that a run diverges."""

_shown: dict[int, set[str]] = {}

_left_out: list[list[str]] = []
"""For each open :func:`counting_repeats`, the warnings that were not printed."""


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


def print_for_a_run(text: str, topic: str = "", verbose: bool = True) -> None:
    """Print a warning of a sweep's run, unless the command has printed it, also with other numbers."""
    if topic == DIVERGENCE and not verbose:  # a study's tables mark such runs
        return
    if text in shown_texts():
        return
    if without_numbers(text) in map(without_numbers, shown_texts()):
        if _left_out:
            _left_out[-1].append(text)
            return
        text = "Further warnings differ only in their numbers. See the run.log of each run."
    if is_new(text):
        print_wrapped(text, file=sys.stderr)


@contextlib.contextmanager
def counting_repeats() -> Iterator[None]:
    """A context that ends with the count of the runs' warnings that only had other numbers than a printed one."""
    _left_out.append([])
    try:
        yield
    finally:
        if count := len(_left_out.pop()):
            print_wrapped(f"Further warnings ({count}) differ only in their numbers; see each run.log.", sys.stderr)


def without_numbers(text: str) -> str:
    """Return a text with 0 in place of each number."""
    return re.sub(r"\b\d(?:[.,]? ?\d|e[+-]\d)*", "0", text)


def topic_of(record: logging.LogRecord) -> str:
    """Return the kind with which a run has announced a warning; empty for other records."""
    return getattr(record, "topic", "")


def _show(record: logging.LogRecord) -> None:
    text = wrap(record.getMessage(), terminal_width(sys.stderr))
    TERMINAL.handle(logging.makeLogRecord(vars(record) | {"msg": text, "args": ()}))


class _Router(logging.Handler):
    """The only handler that fedsim gives its logger."""

    def __init__(self) -> None:
        super().__init__()
        self.displays: list[Callable[[logging.LogRecord], object]] = [_show]
        """The last one shows the warnings."""
        self.files: list[logging.Handler] = []
        self.collected: dict[object, dict[str, str]] = {}
        """What each open context of :func:`run_warnings` yields, the outermost first."""

    @property
    def of_run(self) -> Mapping[str, str]:
        return next(iter(self.collected.values()), {})

    def emit(self, record: logging.LogRecord) -> None:
        self.keep(record)
        if record.levelno < logging.WARNING or not is_new(record.getMessage()):
            return
        others = [each for each in logger.handlers if each is not self]
        if logger.propagate:
            others += logging.root.handlers
        has_terminal = any(getattr(each, "stream", None) in (sys.stderr, sys.stdout) for each in others)
        if not others:
            self.displays[-1](record)
        elif topic_of(record) and not has_terminal:  # too important for a program's file alone
            print_wrapped(PREFIX + record.getMessage(), file=sys.stderr)

    def keep(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING:
            self.collect(record.getMessage(), topic_of(record))
        for file in self.files:
            file.handle(record)

    def collect(self, text: str, topic: str = "") -> None:
        for each in list(self.collected.values()):
            each.setdefault(text, topic)


_ROUTER = _Router()
logger.addHandler(_ROUTER)


def _warning(text: str) -> logging.LogRecord:
    return logging.makeLogRecord({"levelno": logging.WARNING, "levelname": "WARNING", "msg": text})


def log_once(text: str) -> None:
    """Log a warning, unless the command has done so. ``run.log`` gets it in any case."""
    shown = shown_texts()
    if text not in shown:
        logger.warning("%s", text)
        shown.add(text)  # also if a program has removed the handler
    keep_for_run(text)


def keep_for_run(text: str) -> None:
    """Add a warning that is shown elsewhere to the present run's ``run.log``, unless the run has had it."""
    if text in _ROUTER.of_run:
        _ROUTER.collect(text)  # for inner contexts
    elif _ROUTER.collected:
        _ROUTER.keep(_warning(text))


@contextlib.contextmanager
def shown_by(display: Callable[[logging.LogRecord], object]) -> Iterator[None]:
    """Context in which a function gets the warnings in place of the terminal."""
    logger.addHandler(_ROUTER)  # again, because a program may have cleared the handlers
    _ROUTER.displays.append(display)
    try:
        yield
    finally:
        _ROUTER.displays.remove(display)


@contextlib.contextmanager
def run_warnings() -> Iterator[Mapping[str, str]]:
    """Context of one run, from the reading of its settings on. An inner context belongs to the same run.

    Yields:
        The topic of each warning within the context, by text. The mapping grows until the context ends.
    """
    logger.addHandler(_ROUTER)  # again, because a program may have cleared the handlers
    key = object()
    try:
        yield _ROUTER.collected.setdefault(key, {})
    finally:
        del _ROUTER.collected[key]


def add_file(file: logging.Handler, skipped: tuple[str, ...]) -> None:
    """Let a file get all records from now on, and the run's earlier warnings except those with one of these ends."""
    logger.addHandler(_ROUTER)  # the run's own code may have configured logging, when it was imported
    for text in list(_ROUTER.of_run):
        if not text.endswith(skipped):
            file.handle(_warning(text))
    _ROUTER.files.append(file)


def remove_file(file: logging.Handler) -> None:
    """Undo :func:`add_file`."""
    _ROUTER.files.remove(file)
