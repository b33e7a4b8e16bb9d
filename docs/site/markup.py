"""Markdown for generated pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

MARKED = re.compile(r"(:\w+:`[^`]+`|``.+?``|`[^`]+`|(?<![\w*])\*\*?[A-Za-z][\w -]*[A-Za-z.]\*\*?(?![\w*]))", re.S)
"""The inline markup of docstrings: roles, code, and emphasized words. All other signs belong to formulas."""


def prose(text: str) -> str:
    """Return a paragraph of a docstring or a comment as one line of Markdown."""
    parts = MARKED.split(" ".join(text.split()))
    parts[::2] = [re.sub(r"([\\*_<\[\]|&])", r"\\\1", each) for each in parts[::2]]
    parts[1::2] = [re.sub(r"^:(\w+):", r"{py:\1}", each) for each in parts[1::2]]
    return "".join(parts)


def unmarked(text: str) -> str:
    """Return a part of a docstring without the markup of roles and code."""
    return re.sub(r":\w+:`~?([^`]+)`", r"\1", text).replace("``", "")


def block(text: str, language: str = "text") -> str:
    """Return a block of code."""
    return f"````{language}\n{text.rstrip()}\n````"


def index(terms: Iterable[str]) -> str:
    """Return entries by which a search for one of the terms finds this place first; empty if there are none."""
    entries = [f"! {each}" for each in terms]
    return block("\n   ".join([".. index::", *entries]), "{eval-rst}") if entries else ""


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of cells in Markdown; empty if there are no rows."""
    lines = [" | ".join(re.sub(r"(?<!\\)\|", r"\\|", cell) for cell in row) for row in (headings, *rows)]
    lines.insert(1, " | ".join(["---"] * len(headings)))
    return "\n".join(f"| {line} |" for line in lines) if lines[2:] else ""


def join(*paragraphs: str) -> str:
    """Return the paragraphs that are not empty as one text."""
    return "\n\n".join(filter(None, paragraphs)) + "\n"
