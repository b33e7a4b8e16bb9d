"""Lets a subclass of Flower's older ``Server`` run in one thread, as a simulation needs it."""

from __future__ import annotations

import sys
import timeit
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from fedsim.core.event_queue import NS
from fedsim.flower import internals
from fedsim.flower.internals import replaced_in


@contextmanager
def without_threads(server: Any, grid: Grid, now: Callable[[], int]) -> Iterator[None]:
    """Within the block, let ``fit_clients`` and ``evaluate_clients`` send one batch of messages.

    Flower's functions start a thread for each client. They are replaced in the modules of all classes of the server.
    So is ``timeit.default_timer``, by which ``fit`` measures its duration: it shows the time of ``now`` (ns).
    """
    modules = {sys.modules.get(each.__module__) for each in type(server).__mro__}
    virtual = SimpleNamespace(**vars(timeit) | {"default_timer": lambda: now() / NS})
    with (
        replaced_in(modules, "timeit", timeit, virtual),
        replaced_in(modules, "fit_clients", internals.fit_clients, partial(_call_clients, grid, "fit")),
        replaced_in(modules, "evaluate_clients", internals.evaluate_clients, partial(_call_clients, grid, "evaluate")),
    ):
        yield


def _call_clients(
    grid: Grid, action: str, client_instructions: Sequence[Any], max_workers: Any, timeout: float | None, group_id: int
) -> tuple[list[Any], list[Any]]:
    """Return the results and the failures of ``fit`` or ``evaluate`` at some clients, in order of arrival."""
    compat, kind = internals.recorddict_compat, "train" if action == "fit" else action
    pack = getattr(compat, f"{action}ins_to_recorddict")
    unpack = (
        partial(compat.recorddict_to_fitres, keep_input=False) if action == "fit" else compat.recorddict_to_evaluateres
    )
    proxies = {proxy.node_id: proxy for proxy, _ in client_instructions}
    messages = [
        Message(pack(each, keep_input=True), proxy.node_id, kind, ttl=timeout, group_id=str(group_id))
        for proxy, each in client_instructions
    ]
    results: list[Any] = []
    failures: list[Any] = []
    for reply in grid.send_and_receive(messages):
        if reply.has_error():
            failures.append(Exception(reply.error))
        else:
            result = unpack(reply.content)
            (failures if result.status.code.value else results).append((proxies[reply.metadata.src_node_id], result))
    return results, failures
