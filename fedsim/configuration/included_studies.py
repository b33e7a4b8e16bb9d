"""Finds and describes the studies that are installed with the package, and run by their name in any folder.

This is not part of :mod:`fedsim.studies`, because that imports torch, and ``fedsim list`` must not.
"""

from __future__ import annotations

from itertools import takewhile
from pathlib import Path

from fedsim.configuration.yaml_files import yaml_source

INCLUDED = Path(__file__).parents[1] / "studies" / "included"


def included_studies() -> dict[str, Path]:
    """Return the file of each included study by its name."""
    return {each.stem: each for each in sorted(INCLUDED.glob("*.yaml"))}


def description(path: Path) -> str:
    """Return the comment at the top of a study's file, up to the first line without one, as one line."""
    lines = takewhile(lambda line: line.startswith("#"), yaml_source(path).splitlines())
    return " ".join(line.lstrip("# ") for line in lines)
