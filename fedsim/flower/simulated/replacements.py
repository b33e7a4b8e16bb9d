"""Lets the code of Flower itself wait in virtual time while an app is simulated.

The app's own modules get a virtual clock from :mod:`~fedsim.flower.simulated.virtual_time`. Flower's strategies and
servers also wait: they sleep, poll, or start threads. Each such place is replaced here. A further one in another
release would cause no error, only wrong times, so only the tested release is accepted.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from flwr.app import Context, Message, RecordDict
from flwr.server import ClientManager, History, LegacyContext, Server, ServerConfig, SimpleClientManager
from flwr.server.strategy import Strategy as OlderStrategy
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import Grid
from packaging.specifiers import SpecifierSet

from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import to_ns
from fedsim.flower import internals
from fedsim.flower.internals import replaced
from fedsim.flower.simulated.clients import RUN
from fedsim.flower.simulated.grid import VirtualGrid
from fedsim.flower.simulated.older import without_threads
from fedsim.strategy import Strategy

SERVER_NODE = 1
"""The id of the server in Flower."""


def require_tested_release() -> None:
    """Raise a ConfigError unless the installed Flower is a release whose waits :func:`flower_server` replaces."""
    if not SpecifierSet(internals.SUPPORTED).contains(internals.version(), prereleases=True):
        raise ConfigError(f"strategy=flower: {internals.changed('could give a simulated app wrong times')}")


@contextmanager
def flower_server(grid: VirtualGrid) -> Iterator[None]:
    """Within the block, make this process Flower's server, and let the code of Flower wait on ``grid``."""
    with (
        replaced("own_task_id", 1),
        replaced("own_run_id", RUN),
        replaced("own_node_id", SERVER_NODE),
        replaced("sleep_for_nodes", grid.wait_for_nodes),
        _with_body_of(_wait_for_replies, internals.poll_for_replies),
        _older_interface(grid),
    ):
        yield


def _wait_for_replies(grid: Grid, messages: Iterable[Message], timeout: float) -> list[Message]:
    """Replace the function by which Flower's strategies poll once a second, and give up on nodes that are offline.

    The grid instead returns when the last reply arrives, and the run's ``faults`` decide when a node counts as lost.
    This code runs with the global names of Flower's module, so it must not use those of this one.
    """
    return list(grid.send_and_receive(messages, timeout=timeout))


@contextmanager
def _with_body_of(replacement: Callable[..., Any], function: Callable[..., Any]) -> Iterator[None]:
    """Within the block, let ``function`` run the code of ``replacement``.

    A strategy with its own ``start`` may have imported the function before the run, under any name. It would miss a
    replacement of the name in Flower's module.
    """
    original, function.__code__ = function.__code__, replacement.__code__
    try:
        yield
    finally:
        function.__code__ = original


@contextmanager
def _older_interface(grid: VirtualGrid) -> Iterator[None]:
    """Within the block, let ``server_fn`` and ``flwr.server.workflow`` use the grid from one thread.

    * A thread of Flower registers new nodes every five seconds. Here this happens when the app requests the nodes.
    * An older ``Server`` starts a thread for each client. Here ``DefaultWorkflow`` sends one batch of messages, and so
      does a subclass, see :func:`without_threads`.
    """
    flowers_update, flowers_run_fl = internals.update_client_manager, internals.run_fl
    managers: list[ClientManager] = []

    def update_on_request(grid: Grid, manager: ClientManager, stop: threading.Event, ready: threading.Event) -> None:
        if manager not in managers:  # the workflow in `run_fl` would register each node a second time
            managers.append(manager)
            stop.set()  # so that Flower only lets the manager's methods register new nodes, and the thread ends
            flowers_update(grid, manager, stop, ready)
        ready.set()

    def wait_for(manager: SimpleClientManager, num_clients: int, timeout: int = 86_400) -> bool:
        until = grid.now() + to_ns(timeout)
        while manager.num_available() < num_clients and grid.now() < until:
            grid.wait_for_nodes(1)
        return manager.num_available() >= num_clients

    def run_fl(server: Server, config: ServerConfig) -> History:
        if isinstance(server.strategy, Strategy):
            name = type(server.strategy).__name__
            raise ConfigError(f"strategy={name}: is fedsim's; give Flower fedsim.flower.as_strategy({name}())")
        if type(server) is not Server or not isinstance(server.strategy, OlderStrategy):  # such as `as_strategy`
            with without_threads(server, grid, grid.now):
                return flowers_run_fl(server, config)  # type: ignore[no-any-return]
        context = Context(RUN, SERVER_NODE, {}, RecordDict(), {})
        legacy_context = LegacyContext(context, config, server.strategy, server.client_manager())
        grid.longest_ttl = math.inf if config.round_timeout is None else config.round_timeout
        DefaultWorkflow()(grid, legacy_context)
        return legacy_context.history

    with (
        replaced("update_client_manager", update_on_request),
        replaced("manager_waits", wait_for),
        replaced("run_fl", run_fl),
    ):
        yield
