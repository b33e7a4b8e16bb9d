"""Frees the pieces of models that Flower has sent or received as soon as it is done with them.

A response of httpx and its stream refer to each other, so only the garbage collector frees the response, its content
and its request. A response that is in use during a collection moves to the oldest generation. Python scans that one
after tens of thousands of further objects, however large they are, so a node would grow with almost every task.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import httpx

from fedsim.flower import internals


def free_answers_at_once() -> None:
    """Let the responses to all requests of Flower in this process be freed without the garbage collector."""
    internals.wrap_here("sends_request", _without_cycle)


def _without_cycle(send: Callable[..., httpx.Response]) -> Callable[..., httpx.Response]:
    def send_and_detach(client: Any, context: Any, **options: Any) -> httpx.Response:
        response = send(client, context, **options)
        if response.is_closed:  # it has been read
            response.stream = httpx.ByteStream(b"")
        return response

    return send_and_detach
