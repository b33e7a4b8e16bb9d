"""Gives the files of a stored study today's content. Its runs are upgraded like all others.

A key that a record or a case lacks has its default, and needs no line here.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.core.disk.files import read_text


def upgraded_base(content: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the content of a study file that is a base.

    The key ``chosen`` marks its values as tuned. Up to 0.10.0, a ``chosen.yaml`` only had it if the study had cases.
    Up to 0.13.0, its criterion was not under ``tuning``, but in the record of its folder.
    """
    if path.name != "chosen.yaml" or "base" in content:
        return content
    if by := _criterion_of_folder(path.parent):
        content = {"tuning": {"by": by}, **content}
    return {"chosen": {}, **content}


def _criterion_of_folder(folder: Path) -> str | None:
    record = {}
    with contextlib.suppress(OSError, ValueError, TypeError):  # it may be damaged, and there was none before 0.6.0
        record = dict(json.loads(read_text(folder / ".fedsim-study.json")))
    if by := record.get("stated_by") or record.get("default_by"):
        return str(by)
    if "format" not in record and (folder / "tuning.md").exists():
        return "final"  # the only default before 0.7.0, which first recorded it
    return None


def upgraded_case(entry: dict[str, Any]) -> dict[str, Any]:
    """Return the entry of a case. Up to 0.14.0 it had no ``late_share``, and ``late`` always followed the time."""
    by, _, column = entry.get("tuned_by", "").partition(" ")
    if by == "late" and "late_share" not in entry:
        return entry | {"tuned_by": f"late_by_time {column}"}
    return entry


def is_tuning_of_study(multirun: Any) -> bool:
    """Return whether the content of a ``multirun.yaml`` is that of a study's tuning, whose keys have no values.

    Before 0.6.0, an unfinished study had no file of its own.
    """
    try:
        return set(multirun["hydra"]["sweeper"]["params"].values()) == {""}
    except (LookupError, TypeError, AttributeError):
        return False
