"""The short hashes that a run stores in place of the strings that fedsim finds in a user's program."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from pathlib import PurePath
from typing import Any

_HASH = re.compile(r"#[0-9a-f]{4}")


def text_hash(value: Any, folder: str | None = None) -> str:
    """Return a text such as ``#1f3a`` for a string, a path, or a list with these. 16 bits cannot reveal a password.

    A path within the project has the same hash after the project has moved. The project is the current folder, and
    the ``folder`` of the module that has the value.
    """
    items = value if isinstance(value, (list, tuple)) else [value]
    texts = [_within_project(str(each), folder) if isinstance(each, (str, PurePath)) else each for each in items]
    return "#" + hashlib.sha256(json.dumps(texts, default=str).encode()).hexdigest()[:4]


def is_text_hash(value: Any) -> bool:
    """Return whether a stored value is a result of :func:`text_hash`."""
    return isinstance(value, str) and _HASH.fullmatch(value) is not None


def _within_project(text: str, folder: str | None) -> str:
    if not os.path.isabs(text):
        return text
    path = PurePath(text)
    if folder is not None and (path.is_relative_to(folder) or PurePath(folder).is_relative_to(path)):
        return f"<module>/{os.path.relpath(path, folder)}"
    with contextlib.suppress(OSError, ValueError):  # the current folder is deleted, or the path lies elsewhere
        return f"<project>/{path.relative_to(os.getcwd())}"
    return text
