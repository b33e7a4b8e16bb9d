"""The addresses of pages that were merged into others."""

from __future__ import annotations

from pathlib import Path


def moved_pages() -> dict[str, str]:
    """Return the new path of each page in ``redirects.txt`` by its old path, both relative to ``docs/``."""
    rows = (line.partition("#")[0].split() for line in Path(__file__).with_suffix(".txt").read_text().splitlines())
    return dict(filter(None, rows))
