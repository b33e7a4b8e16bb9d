"""Lets nodes repeat the requests whose answers the network has lost.

A supernode sends a request again if it gets no answer. But Flower's superlink has handled the first one already: it
would reject a second registration. :mod:`fedsim.flower.programs.reply_filter` handles repeated uploads.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from types import ModuleType
from typing import Any

logger = logging.getLogger("flwr")

_JOIN_PAUSES = (3.0,) * 30
"""Seconds between a node's attempts to join. A superlink counts a node as online for 60 s after its last heartbeat."""

LOST_CONNECTION = re.compile(r"timed out|unexpected.eof|eof occurred|bad.record.mac", re.IGNORECASE)
"""Errors of TLS that a bad network causes, unlike a wrong certificate."""

UPLOAD_SECONDS = 120.0
"""How long a node waits for the answer to a piece of its reply. The time begins when the piece is in the network's
buffers. After Flower's 30 s, a node on a slow link would repeat pieces that are still under way, and never finish."""


class RepeatedAnswers:
    """Gives a node the same answer again, until a later request of the node shows that the answer has arrived."""

    def __init__(self) -> None:
        self._joins: dict[tuple[str, bytes], Any] = {}
        """The answers to nodes that have not pulled messages since, by kind of request and public key."""

    def install(self, fleet: ModuleType) -> None:
        """Replace functions in Flower's module for the nodes."""
        for name in ("register_node", "activate_node"):
            setattr(fleet, name, partial(self._join, name, getattr(fleet, name)))
        vars(fleet)["pull_messages"] = partial(self._pull_messages, fleet.pull_messages)

    def _join(self, kind: str, original: Callable[..., Any], request: Any, **arguments: Any) -> Any:
        """Register or activate a node. Flower rejects a node for which it has done so."""
        key = kind, request.public_key
        try:
            self._joins[key] = original(request=request, **arguments)
        except Exception:
            if key not in self._joins:
                raise
        return self._joins[key]

    def _pull_messages(self, original: Callable[..., Any], request: Any, state: Any, store: Any) -> Any:
        """Return the next message for a node, which has evidently joined."""
        node = request.node.node_id
        for key, answer in list(self._joins.items()):
            if answer.node_id == node:
                self._joins.pop(key, None)
        return original(request=request, state=state, store=store)


def waiting_for_uploads(intercept: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function through which all requests of a supernode pass, so that uploads have ``UPLOAD_SECONDS``."""

    def patient(interceptor: Any, context: Any, send: Callable[..., Any]) -> Any:
        if context.request.url.path.endswith("/push-object"):
            context.request.extensions["timeout"] |= {"read": UPLOAD_SECONDS, "write": UPLOAD_SECONDS}
        return intercept(interceptor, context, send)

    return patient


def waiting_to_join(intercept: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the same function, so that a node waits while the superlink counts its killed process as online."""

    def patient(interceptor: Any, context: Any, send: Callable[..., Any]) -> Any:
        if not context.request.url.path.endswith("/activate-node"):
            return intercept(interceptor, context, send)
        for attempt, pause in enumerate(_JOIN_PAUSES):
            unsigned = context.request.headers.copy()
            response = intercept(interceptor, context, send)
            if response.status_code != HTTPStatus.PRECONDITION_FAILED:
                return response
            if not attempt:
                logger.warning(
                    "the superlink does not accept this key yet: its last node still counts as online, or it is not "
                    "registered; trying for %.0f s", sum(_JOIN_PAUSES),
                )  # fmt: skip
            context.request.headers = unsigned
            time.sleep(pause)
        return intercept(interceptor, context, send)

    return patient


def retrying_lost_connections(make_invoker: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap the function that makes a supernode's rule for retries. Flower's rule exits after any error of TLS."""

    def make() -> Any:
        invoker = make_invoker()
        gives_up = invoker.should_giveup
        invoker.should_giveup = lambda error: not LOST_CONNECTION.search(str(error)) and gives_up(error)
        return invoker

    return make
