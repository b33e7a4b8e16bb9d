"""Lets a supernode work on a machine whose clock differs from the superlink's.

A superlink rejects a request whose signed time is 5 s ahead or 305 s behind, and Flower's supernode then exits. A node
also computes the time to live of a reply from its own clock. So after such a rejection, Flower's clock in the supernode
and in the processes of its tasks is set to the superlink's. The superlink's checks stay as they are.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from fedsim.core.files import write_draft
from fedsim.flower import internals

logger = logging.getLogger("flwr")

_FILE_VARIABLE = "FEDSIM_CLOCK_OFFSET"
"""The environment variable with the file in which the processes of tasks find the offset (s)."""

_TOLERANCE = timedelta(seconds=4)
"""A smaller difference is not the reason for a rejection. The header ``Date`` is up to 2 s old."""


def follow_superlink(file: Path) -> None:
    """Let the supernode of this process take the superlink's time when needed, and write the offset to ``file``."""
    with contextlib.suppress(OSError):
        file.unlink()
    os.environ[_FILE_VARIABLE] = str(file)

    def signing_again(sign_and_send: Callable[..., Any]) -> Callable[..., Any]:
        def intercept(signer: Any, context: Any, send: Callable[..., Any]) -> Any:
            unsigned, signed_at = context.request.headers.copy(), internals.now()
            response = sign_and_send(signer, context, send)
            if response.status_code == HTTPStatus.UNAUTHORIZED and _take_time(response, signed_at, file):
                context.request.headers = unsigned
                return sign_and_send(signer, context, send)
            return response

        return intercept

    internals.require("now", "clock_of_flower")
    internals.wrap_here("node_signs", signing_again)


def follow_supernode() -> None:
    """Give Flower in the process of a task the time that its supernode has."""
    with contextlib.suppress(KeyError, OSError, ValueError):
        _shift(timedelta(seconds=float(Path(os.environ[_FILE_VARIABLE]).read_text())))


def _take_time(response: Any, signed_at: datetime, file: Path) -> bool:
    """Set Flower's clock to the time of a response, and return True, if its request was signed with another time."""
    try:
        date = parsedate_to_datetime(response.headers.get("date", ""))
        if abs(date - signed_at) < _TOLERANCE:
            return False
    except (ValueError, TypeError):  # a proxy has removed or changed the header
        return False
    offset = date - datetime.now(UTC)
    _shift(offset)
    seconds = offset.total_seconds()
    way = "behind" if seconds > 0 else "ahead of"
    logger.warning("this machine's clock is %.0f s %s the superlink's, whose time is used now", abs(seconds), way)
    with contextlib.suppress(OSError):
        write_draft(file, [str(seconds).encode()]).replace(file)
    return True


def _shift(offset: timedelta) -> None:
    shifted = SimpleNamespace(now=lambda tz: datetime.now(tz) + offset)
    internals.wrap_here("clock_of_flower", lambda _: SimpleNamespace(datetime=shifted, UTC=UTC))
