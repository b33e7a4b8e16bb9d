"""Lets a supernode work on a machine whose clock differs from the superlink's.

A superlink rejects a request whose signed time is 5 s ahead or 305 s behind, and Flower's supernode then exits. A node
also computes the time to live of a reply from its own clock. So after such a rejection, Flower's clock in the supernode
and in the process of its tasks is set to the superlink's. The superlink's checks stay as they are.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

from flwr.common import now

from fedsim.flower import internals

logger = logging.getLogger("flwr")

_TOLERANCE = timedelta(seconds=4)
"""A smaller difference is not the reason for a rejection. The header ``Date`` is up to 2 s old."""


def follow_superlink() -> None:
    """Let the supernode of this process take the superlink's time when needed."""

    def signing_again(sign_and_send: Callable[..., Any]) -> Callable[..., Any]:
        def intercept(signer: Any, context: Any, send: Callable[..., Any]) -> Any:
            unsigned, signed_at = context.request.headers.copy(), now()
            response = sign_and_send(signer, context, send)
            if response.status_code == HTTPStatus.UNAUTHORIZED and _take_time(response, signed_at):
                context.request.headers = unsigned
                return sign_and_send(signer, context, send)
            return response

        return intercept

    internals.require("clock_of_flower")
    internals.wrap_here("node_signs", signing_again)


def offset_seconds() -> float:
    """Return how far Flower's clock in this process is ahead of the machine's."""
    return float((now() - datetime.now(UTC)).total_seconds())


def _take_time(response: Any, signed_at: datetime) -> bool:
    """Set Flower's clock to the time of a response, and return True, if its request was signed with another time."""
    try:
        date = parsedate_to_datetime(response.headers.get("date", ""))
        if abs(date - signed_at) < _TOLERANCE:
            return False
    except (ValueError, TypeError):  # a proxy has removed or changed the header
        return False
    seconds = (date - datetime.now(UTC)).total_seconds()
    shift(seconds)
    way = "behind" if seconds > 0 else "ahead of"
    logger.warning("this machine's clock is %.0f s %s the superlink's, whose time is used now", abs(seconds), way)
    return True


def shift(seconds: float) -> None:
    """Set Flower's clock in this process so far ahead of the machine's."""
    shifted = SimpleNamespace(now=lambda tz: datetime.now(tz) + timedelta(seconds=seconds))
    internals.wrap_here("clock_of_flower", lambda _: SimpleNamespace(datetime=shifted, UTC=UTC))
