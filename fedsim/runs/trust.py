"""Checks whether the current user has started a run.

Resuming a run executes the code that its ``config.yaml`` names, and a run directory may come from another person.
Therefore a signature of ``config.yaml`` is stored that only the same user can create.
"""

from __future__ import annotations

import contextlib
import hmac
import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.core.files import (
    read_text,
    write_draft,
)

if TYPE_CHECKING:
    pass

SIGNATURE_FILE = "checkpoint/signature"
"""File by which :func:`is_trusted` recognises the user who has started the run."""


# Resuming a run executes the code that its config.yaml names, and a run directory may come from another person.
# Therefore a signature of config.yaml is stored that only the same user can create.


def is_trusted(path: Path) -> bool:
    """Return whether this user has started the run from the current folder, and ``config.yaml`` is unchanged."""
    try:
        config, signature = read_text(path / "config.yaml"), read_text(path / SIGNATURE_FILE)
    except (OSError, ValueError):
        return False
    return bool(signature) and hmac.compare_digest(sign(config).encode(), signature.encode())


def sign(text: str) -> str:
    """Return this user's signature of a text; empty if the user's key cannot be stored.

    The signature depends on the current folder, because Python imports the user's code from there.
    """
    try:
        key, folder = _user_key(), os.fsencode(os.getcwd())
    except OSError:  # the folder was deleted
        return ""
    return hmac.new(key, folder + b"\0" + text.encode(), "sha256").hexdigest() if key else ""


def _user_key() -> bytes:
    """Return the secret key in the user's home directory, created on first use; empty if it cannot be stored."""
    path = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state", "fedsim", "key")
    try:
        path = path.expanduser()
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            draft = write_draft(path, [os.urandom(32)])
            draft.chmod(0o600)
            with contextlib.suppress(FileExistsError):  # another process has just created the file
                os.link(draft, path)
            draft.unlink()
        return path.read_bytes()
    except (OSError, RuntimeError):  # there is no home directory, or it is read-only
        return b""
