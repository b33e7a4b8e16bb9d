"""The link of the server, which downloads share in one direction and uploads in the other.

Tasks and messages plan their times as if each transfer were alone. In a direction that is limited
(``network.server_out``, ``network.server_in``), a transfer waits its latency, and is then a flow on a
:class:`~fedsim.devices.shared_link.SharedLink`. The link only makes it late: its planned end, and all later times,
move by the delay. A limit that never binds therefore changes nothing.

The starts and ends of flows are no events. The link advances between two instants, and an event enters the queue when
its time is certain. So the link adds no instant, and no call of the strategy.

With edge servers, a transfer to or from the server also uses the backhaul of its edge, in both directions. The edge
forwards bytes as they come, so the two links limit one flow. The client is idle during the backhaul's latency.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import LONGEST, NS, to_ns
from fedsim.devices import Edges
from fedsim.devices.network import BYTES_PER_MEGABIT, Network
from fedsim.devices.shared_link import Flow, LinkTree, SharedLink
from fedsim.federation import SERVER
from fedsim.simulation.state.live_tasks import LiveTask


@dataclass(slots=True, eq=False)
class Awaited:
    """The arrival of a message that tasks wait for, because their clients were chosen by their losses.

    Such a task waits for the model that its client downloads to compute the loss, and then for the last loss.
    """

    due: int | None = None
    """Its time (ns); None while this depends on transfers that have not ended."""
    flow: Flow | None = None
    """The flow that ends at this time, if it is a single one."""
    waiting: list[LiveTask] = field(default_factory=list)

    def settle(self, due: int) -> list[LiveTask]:
        """Set the time, and return the tasks that have waited for it."""
        waiting, self.waiting, self.due = self.waiting, [], due
        return waiting


class ServerLink:
    """Both directions of the server's link, and the tasks that use them.

    Args:
        network: the network model.
        edges: the settings of the edges' links.
        edge_of: the id of each client's edge; None without edges.
        tasks_end_at_edges: True if only messages reach the server.
    """

    def __init__(
        self,
        network: Network,
        edges: Edges | None = None,
        edge_of: NDArray[np.int64] | None = None,
        tasks_end_at_edges: bool = False,
    ) -> None:
        def link(mbps: float | None) -> SharedLink | LinkTree | None:
            total = None if mbps is None else float(mbps) * BYTES_PER_MEGABIT
            if edges is None or edge_of is None:
                return None if total is None else SharedLink(total)
            return LinkTree(SERVER - int(edge_of.min()), edges.bandwidth * BYTES_PER_MEGABIT, total)

        self.down, self.up = link(network.server_out), link(network.server_in)
        self.is_limited = self.down is not None or self.up is not None
        self.carries_tasks = self.is_limited and not tasks_end_at_edges
        self._latency, self._edge_of = to_ns(network.latency), edge_of
        self.backhaul_latency = 0 if edges is None or edge_of is None else to_ns(edges.latency)
        self.polled: dict[int, tuple[tuple[Awaited, Awaited], int]] = {}
        """For each client that was chosen by its loss: what its task waits for, and the bytes of its model."""

    def link_of(self, end: int, down: bool) -> SharedLink | None:
        """Return the link between the server and a client or an edge, in one direction; None if it has no limit."""
        link = self.down if down else self.up
        if not isinstance(link, LinkTree):
            return link
        assert self._edge_of is not None
        return link.branches[SERVER - 1 - (end if end < SERVER else self._edge_of.item(end))]

    def next_time(self) -> int | None:
        """Return when the next flow starts or ends (ns); None without flows."""
        times = [link.next_time() for link in (self.down, self.up) if link is not None]
        return min((time for time in times if time is not None), default=None)

    def advance(self, now: int) -> list[Flow]:
        """Advance to the result of :meth:`next_time`, and return the flows that end then.

        Raises:
            SimulationError: if this is beyond the end of the clock.
        """
        if now >= LONGEST:
            raise SimulationError(
                f"a transfer would end at {now / NS:.6g} s, but virtual time ends at {LONGEST / NS:.4g} s (36 years); "
                f"raise {'' if self._edge_of is None else 'edges.bandwidth, '}network.server_in and network.server_out"
            )
        return [flow for link in (self.down, self.up) if link is not None for flow in link.advance(now)]

    def forget_owners(self) -> None:
        """Let no flow refer to its task or message any more, when the run is over."""
        for link in (self.down, self.up):
            if link is None:
                continue
            branches = link.branches if isinstance(link, LinkTree) else [link]
            for each in branches:
                for flow in each.flows():
                    flow.owner = None

    def shortfall(self, link: SharedLink | None, nbytes: int, duration: int) -> int:
        """Return by how much a planned duration is too short even with the whole link (ns)."""
        shortest = 0 if link is None else min(link.shortest(nbytes), LONGEST)
        return max(0, self._latency + shortest - duration) if shortest else 0

    def enter(
        self, link: SharedLink | None, owner: Any, nbytes: int, duration: int, end: int, now: int, done: int = 0
    ) -> Flow | None:
        """Put the rest of a transfer on a link. Return None if the link has no limit, or nothing is left.

        Args:
            link: a result of :meth:`link_of`.
            owner: the task or message.
            nbytes: size of the transfer.
            duration: its duration alone, with the latency (ns).
            end: its planned end (ns).
            now: the current time (ns).
            done: bytes of it that the link has carried before.
        """
        sending = duration - self._latency
        if link is None or nbytes <= done or sending <= 0:
            return None
        start = max(now, end - sending * (nbytes - done) // nbytes)
        return link.add(owner, nbytes, sending, start, end) if start < end else None

    # ---- tasks -----------------------------------------------------------------------------------------

    def begin(self, task: LiveTask) -> None:
        """Adapt the plan of a task that starts to this link: no transfer is faster than the whole link."""
        down = self.shortfall(self.link_of(task.client, down=True), task.down_bytes, task.down_duration)
        up = self.shortfall(self.link_of(task.client, down=False), task.up_bytes, task.up_duration)
        task.down_duration += down
        task.up_duration += up
        task.move_training(task.trains_at + down)
        task.arrives_at += up
        if (latency := self.backhaul_latency) and task.arguments.transfer:
            task.move_training(task.trains_at + latency)
            task.arrives_at += latency
            task.idle = latency, 0, latency
        task.awaited, task.carried_bytes = self.polled.pop(task.client, ((), 0))

    def carry(self, task: LiveTask, now: int) -> bool:
        """Put the next transfer of a task on the link. Return False if there is none, so that its end is certain."""
        # A planned dropout moves with the training, so its time is not certain while the task waits for messages.
        if task.stops_at is not None and task.stops_at <= now and not task.awaited:
            return False
        if len(task.awaited) == 2 and self._waits(task):
            return True
        down, up = self.link_of(task.client, down=True), self.link_of(task.client, down=False)
        task.flow = self.enter(down, task, task.down_bytes, task.down_duration, task.trains_at, now, task.carried_bytes)
        if task.flow is not None or (task.awaited and self._waits(task)):
            return True
        task.carried_bytes = task.down_bytes
        if task.stops_at is None:
            task.flow = self.enter(up, task, task.up_bytes, task.up_duration, task.arrives_at, now)
        return task.flow is not None

    def _waits(self, task: LiveTask) -> bool:
        """Let a task wait for its next :class:`Awaited`; return False if the time of that is known."""
        awaited = task.awaited[0]
        if awaited.due is None:
            awaited.waiting.append(task)
            return True
        self._train_after(task, awaited.due)
        task.awaited = task.awaited[1:]
        return False

    def _train_after(self, task: LiveTask, due: int) -> None:
        """Move the training of a task after its next :class:`Awaited`. The model is followed by the other bytes."""
        if len(task.awaited) == 2 and task.down_bytes > task.carried_bytes:
            rest = (task.down_duration - self._latency) * (task.down_bytes - task.carried_bytes) // task.down_bytes
            due += rest - 1  # the durations of both parts are rounded, and must not exceed that of the whole
        task.move_training(max(task.trains_at, due))

    def end_flow(self, task: LiveTask, now: int) -> None:
        """End the download or the upload of a task, whose flow has ended."""
        assert task.flow is not None
        self._move_end(task, task.flow, now)
        task.flow, task.carried_bytes = None, task.down_bytes

    def update_plan(self, task: LiveTask, now: int) -> None:
        """Move the planned times of a task by the delay that it has had so far. This has no effect on any flow."""
        if task.flow is not None:
            self._move_end(task, task.flow, task.flow.link.earliest_end(task.flow, now))
        elif task.awaited and task in task.awaited[0].waiting:
            flow = task.awaited[0].flow
            self._train_after(task, now + 1 if flow is None else flow.link.earliest_end(flow, now))

    def release(self, task: LiveTask, now: int) -> bool:
        """Take a task that stops or pauses off the link; return whether it was on it."""
        self.update_plan(task, now)
        if task.flow is not None:
            task.flow.link.remove(task.flow, now)
            task.flow = None
        elif task.awaited and task in task.awaited[0].waiting:
            task.awaited[0].waiting.remove(task)
        else:
            return False
        return True

    def _move_end(self, task: LiveTask, flow: Flow, end: int) -> None:
        if flow.link is self.link_of(task.client, down=True):
            task.move_training(end)
        else:
            task.arrives_at = end
