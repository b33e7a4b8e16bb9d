"""The error for a data file that cannot be read."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.core.errors import ConfigError

if TYPE_CHECKING:
    pass


def unreadable(path: Path, wanted: str, reason: str) -> ConfigError:
    """Return the error for a file that does not have the format ``wanted``."""
    return ConfigError(f"data.path={path}: cannot be read as {wanted} ({reason})")
