"""Fits text to the width of a terminal. Pipes and files get it unchanged."""

from __future__ import annotations

import os
import re
import sys
import textwrap
from typing import TextIO

_COMMAND = re.compile(
    r"""(?:fedsim\ (?:run|check|compare|resume|deploy|calibrate|report|plot|predict|list|data|traces|doctor)
        |eval\ (?=")|pip\ install|ray\ start|flwr\ stop|python\ -m|(?<=\btry\ )[\w.]+=)
    (?:'[^']*'|"[^"]*"|(?![;,:.\ ]\ |`).)*
    |fedsim\.(?:sweep|compare)\(.*\)""",
    re.VERBOSE,
)
"""A command or advised overrides, up to the end of the clause."""


def terminal_width(stream: TextIO | None = None) -> int | None:
    """Return the columns of the terminal that shows a stream, by default standard output; None for other streams."""
    try:
        columns = os.get_terminal_size((stream or sys.stdout).fileno()).columns
    except (OSError, ValueError, AttributeError):
        return None
    if "ipykernel" in sys.modules:  # its streams have the descriptors of the terminal that started the notebook
        return None
    given = os.environ.get("COLUMNS", "")
    return (int(given) if given.isdecimal() else columns) or 80


def wrap(text: str, width: int | None) -> str:
    """Return a text with line breaks between words. Commands and paths stay whole, so that they can be copied."""
    if width is None:
        return text
    return "\n".join(line if len(line) <= width else _wrap_line(line, width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    start = line.removesuffix(line.lstrip())
    indent = len(start) + 2
    if first_column := re.match(r" *\S.*?  +", line):
        indent = min(first_column.end(), width // 2)
    joined = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), line.lstrip())
    wrapper = textwrap.TextWrapper(width, start, " " * indent, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(joined).replace("\0", " ")


def print_wrapped(text: str, file: TextIO | None = None) -> None:
    """Print a text, with the line breaks of :func:`wrap` in a terminal."""
    print(wrap(text, terminal_width(file)), file=file, flush=True)
