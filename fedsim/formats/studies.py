"""Gives the files of a stored study today's content. Its runs are upgraded like all others.

A key that a record or a case lacks has its default, and needs no line here.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.formats.upgrade import format_of


def upgraded_record(content: Mapping[str, Any], path: Path, is_tuned: bool) -> dict[str, Any]:
    """Return the content of a study's record, which is empty if the file ``path`` does not exist, as before 0.6.0.

    Raises:
        FormatError: if a newer release has written it.
    """
    record = dict(content)
    if format_of(content, path) < 3 and is_tuned and not record.get("default_by"):
        record["default_by"] = "final"  # the only default before 0.7.0, which first recorded it
    return record


def upgraded_base(content: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the content of a study file that is a base.

    The key ``chosen`` marks its values as tuned. Up to 0.10.0, a ``chosen.yaml`` only had it if the study had cases.
    """
    if path.name == "chosen.yaml" and "base" not in content:
        return {"chosen": {}, **content}
    return content


def is_tuning_of_study(multirun: Any) -> bool:
    """Return whether the content of a ``multirun.yaml`` is that of a study's tuning, whose keys have no values.

    Before 0.6.0, an unfinished study had no file of its own.
    """
    try:
        return set(multirun["hydra"]["sweeper"]["params"].values()) == {""}
    except (LookupError, TypeError, AttributeError):
        return False
