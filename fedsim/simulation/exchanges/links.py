"""Messages besides the downloads and uploads of tasks, and the table ``links``.

A **message** (``fed.send``) goes from one client to another, or between a client and the server. In a **gossip step**
(``fed.exchange``) all clients send their vectors to their neighbours, and each client computes a weighted mean of the
vectors that it gets. A **transfer** is a single message or all messages of a gossip step. The network model gives each
message a duration. When the last message of a transfer is due, the strategy gets the content, and each message becomes
a row of the table. Messages between clients share the links of these clients
(:mod:`~fedsim.simulation.network.peer_links`), and the others share the link of the server
(:mod:`~fedsim.simulation.network.transfers`). Edge servers send and receive messages, too. These count as traffic of
the backhaul, and not as bytes sent up or down, unless a client takes part.

If clients are selected by their losses, the models and the losses that are sent for this purpose are transfers, too.
The strategy does not get them. The downloads and uploads of tasks are handled in ``lifecycle``, not here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import TensorSpec
from fedsim.communication import message_bytes
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import LONGEST, NS, Phase, to_ns
from fedsim.core.records.log import LINK_COLUMNS, Log
from fedsim.core.tensors.device_copies import moved
from fedsim.devices.shared_link import Flow, SharedLink
from fedsim.federation import SERVER, Gossip
from fedsim.simulation.accounts.base import AccountedRun
from fedsim.simulation.exchanges.gossip import (
    check_edges,
    checked_tensors,
    mixed_tensors,
    one_matrix,
    step_result,
    step_weights,
    tensor_bytes,
)
from fedsim.simulation.network.messages import Transfer
from fedsim.simulation.network.peer_links import PeerLinks
from fedsim.simulation.network.transfers import Awaited, ServerLink
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.simulation.state.run_state import weakly

if TYPE_CHECKING:
    import pyarrow as pa


LOSS_BYTES = 4
"""Size of the message with which a client reports its loss."""


class Links:
    """All messages and gossip steps of a run, and the table ``links``, which gets a row for each message.

    Args:
        sim: state of the run, such as its clock and devices.
        server_link: the link that messages share with tasks.
    """

    def __init__(self, sim: AccountedRun, server_link: ServerLink | None = None) -> None:
        self.sim = weakly(sim)
        self._server_link = server_link or ServerLink(sim.system.network)
        self._peer_links = PeerLinks(sim.clients)
        self.log = Log(LINK_COLUMNS)
        """The table ``links``, with all messages that have ended."""
        self._logged_bytes = 0, 0
        """Bytes that have arrived, of all messages in the table: those from the server and all others."""
        self._logged_backhaul = 0
        """The same for the messages from and to the server, which all pass the backhaul if there is one."""
        self._transfers: dict[Transfer, None] = {}
        """Transfers that have not ended, in the order in which they were sent. The keys of a dict are used as a set,
        because sets have no order."""

    def send(self, src: int, dst: int, tag: Any, tensors: dict[str, Tensor], server_ready: int = 0) -> None:
        """Send a message; see :meth:`fedsim.Federation.send`. The server sends at ``server_ready`` (ns) or later."""
        sim, network = self.sim, self.sim.system.network
        self._check_ends(src, dst)
        payload = {name: tensor.detach().clone() for name, tensor in tensors.items()}
        nbytes = message_bytes([TensorSpec(tuple(x.shape), x.dtype) for x in payload.values()], sim.layout)
        sender, receiver = np.array([src]), np.array([dst])
        late: Any = 0
        if src == SERVER:
            late = max(0, server_ready - sim.queue.now)
        if max(src, dst) == SERVER:
            # Bytes and flows are computed from durations that include the clients' latency, which the backhaul lacks.
            # `_share` adds its latency, and the time of the bytes.
            duration = np.array([to_ns(network.latency)])
            late -= duration.item()
            if dst == SERVER:
                payload, nbytes = sim.channel.relay(src, sim.queue.now, payload)
        elif src < 0:
            duration = network.down(receiver, nbytes)
        elif dst < 0:
            duration = network.up(sender, nbytes)
        else:
            late, duration = self._between_clients(sender, receiver, nbytes)
        transfer = Transfer(
            payload, gossip=False, tag=tag, src=sender, dst=receiver, nbytes=nbytes, sent_at=sim.queue.now,
            duration=duration, late=late,
        )  # fmt: skip
        for call in sim.accounts.on_transfer_start:
            call(sim, transfer)
        if self._server_link.is_limited and SERVER in (src, dst):
            self._transfers[transfer] = None
            self._share(transfer)
        else:
            self._start(transfer)

    def _check_ends(self, src: int, dst: int) -> None:
        """Raise a ValueError unless a link joins two ids."""
        clients, edge_of = self.sim.clients, self.sim.edge_of
        for end, other in ((src, dst), (dst, src)):
            if end < SERVER and edge_of is not None and end >= edge_of.min():
                if other != SERVER and not (0 <= other < clients and edge_of[other] == end):
                    raise ValueError(f"edge {end} only reaches the server and its own clients, not {other}")
            elif end != SERVER and not 0 <= end < clients:
                raise ValueError(f"no client {end}: clients are 0 to {clients - 1}, the server is {SERVER}")
        if src == dst:
            raise ValueError(f"client {src} cannot send to itself")

    def _between_clients(self, src: NDArray[np.int64], dst: NDArray[np.int64], nbytes: int) -> tuple[Any, Any]:
        """Return how long messages between clients wait, and how long they then take (ns)."""
        return self._peer_links.send(self.sim.system.network, src, dst, nbytes, self.sim.queue.now)

    def exchange(
        self, vectors: Gossip, mixing_matrix: Tensor, tag: Any, keep_variance: bool, in_place: bool = False,
        peers: NDArray[np.int64] | None = None,
    ) -> None:  # fmt: skip
        """Start a gossip step; see :meth:`fedsim.Federation.exchange`. Clients that are offline keep their vectors.

        With ``in_place``, the result may overwrite ``vectors``. With ``peers``, which are sorted and include all that
        are online, vectors and result have only their rows, and only the rows of online peers are computed.
        """
        sim = self.sim
        mixing_matrix = one_matrix(mixing_matrix)
        given = sim.clients if peers is None else len(peers)
        if sim.channel.compression.active and any(x.gossip and x.sent_at == sim.queue.now for x in self._transfers):
            raise ConfigError(
                f"compression={type(sim.channel.compression).__name__}: {type(sim.strategy).__name__} starts two "
                "gossip steps at once, which would share one reference copy; send their vectors in one step, as a tuple"
            )
        sent = checked_tensors(sim, vectors, given, mixing_matrix, keep_variance)
        weights = step_weights(sim, mixing_matrix)
        sparse = weights.to_sparse().coalesce()
        src, dst = self._gossip_messages(sparse)
        check_edges(sim, src, dst)
        tensors = mixed_tensors(sim, sent, weights, keep_variance, in_place, peers)
        rows = torch.from_numpy(np.unique(sparse.indices()[0].numpy()))
        if len(rows) < sim.clients == given and not sim.channel.compression.active:
            # The other rows are 0. With them, many exchanges between pairs of peers would fill the memory.
            tensors = {name: mixed[moved(rows, mixed.device)] for name, mixed in tensors.items()} | {"rows": rows}
        nbytes = sum(tensor_bytes(sim, tensor) for tensor in sent.values())
        late, duration = self._between_clients(src, dst, nbytes)
        transfer = Transfer(
            tensors, gossip=True, tag=tag, src=src, dst=dst, nbytes=nbytes, sent_at=sim.queue.now,
            duration=duration, late=late,
        )  # fmt: skip
        for call in sim.accounts.on_transfer_start:
            call(sim, transfer)
        self._start(transfer)

    def _gossip_messages(self, weights: Tensor) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the senders and the receivers of a step's messages, given its sparse mixing matrix."""
        # Each non-zero weight outside the diagonal is a message from the client of its column to the client of its row.
        dst, src = weights.indices()[:, weights.values() != 0].numpy()
        return src[dst != src], dst[dst != src]

    def open_gossip_steps(self) -> int:
        """Return the number of gossip steps that have not ended."""
        return sum(transfer.gossip for transfer in self._transfers)

    def send_losses(
        self,
        clients: NDArray[np.int64],
        chosen: NDArray[np.int64],
        server_ready: int = 0,
        examples: NDArray[Any] | None = None,
    ) -> int:
        """Let clients download the model and report their losses. Return when the last report can arrive (ns).

        Args:
            clients: ids of the clients, ``[k]``.
            chosen: clients that get a task now. They only download the model once, which is part of their tasks.
            server_ready: the time before which the server sends nothing (ns).
            examples: for how many single examples each client takes time, ``[k]``; default: the number that it has.
        """
        sim, network, compute = self.sim, self.sim.system.network, self.sim.system.compute
        now, server, tag = max(sim.queue.now, server_ready), np.full(len(clients), SERVER), "loss"
        model_bytes = np.array([sim.channel.download(each, sim.current, sim.version)[1] for each in clients.tolist()])
        batches = sim.strategy.jobs["train"].batches_per_epoch(sim.samples[clients])
        download, upload = network.down(clients, model_bytes), network.up(clients, LOSS_BYTES)
        computing = compute.loss_durations(clients, batches, sim.samples[clients] if examples is None else examples)
        sent_at = now + download + computing
        others = ~np.isin(clients, chosen)
        sim.channel.client_versions[clients[others]] = sim.version
        to_others, to_chosen = (
            Transfer(None, False, tag, server[each], clients[each], model_bytes[each], now, download[each])
            for each in (others, ~others)
        )
        reports = Transfer(None, False, tag, clients, server, LOSS_BYTES, sent_at, upload, computing=computing)
        if not self._server_link.is_limited:
            self._start(to_others)
            self._start(reports)
            return int((sent_at + upload).max())
        # The bytes of `to_chosen` use the link now. They count as a part of the tasks, so the table leaves them out.
        self._transfers |= dict.fromkeys((to_others, reports))
        to_others.number = reports.number = sim.picks
        reports.sent_at = LONGEST + computing  # until the download has ended
        reports.awaited, to_chosen.awaited = [Awaited()], [Awaited() for _ in to_chosen.dst]
        self._plan_on_link(reports)
        for client, model, nbytes in zip(to_chosen.dst, to_chosen.awaited, model_bytes[~others], strict=True):
            self._server_link.polled[int(client)] = (model, reports.awaited[0]), int(nbytes)
        for downloads, positions in ((to_others, others), (to_chosen, ~others)):
            downloads.reports = reports, np.flatnonzero(positions)
            self._share(downloads)
        return int((sent_at + upload).max())

    def _start(self, transfer: Transfer) -> None:
        """Add the event that ends a transfer when its slowest message is due, at least one nanosecond from now."""
        self._transfers[transfer] = None
        due = int((transfer.sent_at + transfer.late + transfer.duration).max(initial=self.sim.queue.now + 1))
        # Single messages with the same time are ordered by receiver, and then by sender.
        is_single = not transfer.gossip and transfer.tensors is not None
        order = (transfer.dst.item(), transfer.src.item()) if is_single else (-1, transfer.number)
        self.sim.queue.add(due, Phase.MESSAGE, ("message", transfer), *order)

    # ---- messages on the server's link ---------------------------------------------------------------

    def _plan_on_link(self, transfer: Transfer) -> None:
        """Mark the ends of all messages as uncertain. No message is faster than the whole link."""
        count, server = len(transfer.duration), self._server_link
        transfer.late = transfer.late + server.backhaul_latency
        transfer.nbytes, transfer.sent_at, transfer.late = (
            np.full(count, each, dtype=np.int64) for each in (transfer.nbytes, transfer.sent_at, transfer.late)
        )
        links = [self._link_of(transfer, position) for position in range(count)]
        sizes = zip(links, transfer.nbytes.tolist(), transfer.duration.tolist(), strict=True)
        transfer.duration = transfer.duration + np.array([server.shortfall(*each) for each in sizes], np.int64)
        transfer.flows = dict.fromkeys(range(count))

    def _link_of(self, transfer: Transfer, position: int) -> SharedLink | None:
        src, dst = transfer.src.item(position), transfer.dst.item(position)
        return self._server_link.link_of(dst if src == SERVER else src, down=src == SERVER)

    def _share(self, transfer: Transfer) -> None:
        """Put all messages of a transfer on the server's link."""
        self._plan_on_link(transfer)
        for position in range(len(transfer.duration)):
            self._enter(transfer, position, self.sim.queue.now)
        if not len(transfer.duration) and transfer in self._transfers:
            self._start(transfer)

    def _enter(self, transfer: Any, position: int, now: int) -> list[LiveTask]:
        """Put a message on the server's link; the result is that of :meth:`end_flow`."""
        server, duration = self._server_link, transfer.duration.item(position)
        link = self._link_of(transfer, position)
        end = transfer.sent_at.item(position) + transfer.late.item(position) + duration
        flow = server.enter(link, (transfer, position), transfer.nbytes.item(position), duration, end, now)
        transfer.flows[position] = flow
        if transfer.awaited and transfer.reports:
            transfer.awaited[position].flow = flow
        return self._settle(transfer, position, end, now) if flow is None else []

    def end_flow(self, flow: Flow, now: int) -> list[LiveTask]:
        """End a message on the server's link. Return the tasks that no longer wait for it."""
        transfer, position = flow.owner
        return self._settle(transfer, position, now, now)

    def _settle(self, transfer: Any, position: int, end: int, now: int) -> list[LiveTask]:
        """Fix the end of a message (ns); the result is that of :meth:`end_flow`."""
        transfer.late[position] = end - transfer.sent_at[position] - transfer.duration[position]
        del transfer.flows[position]
        if not transfer.flows and transfer in self._transfers:
            self._start(transfer)
        released: list[LiveTask] = []
        if transfer.reports is not None:
            reports, positions = transfer.reports
            reports.sent_at[positions[position]] += end - LONGEST
            released = self._enter(reports, positions.item(position), now)
            if transfer.awaited:
                released = transfer.awaited[position].settle(end) + released
        elif transfer.awaited and not transfer.flows:
            released = transfer.awaited[0].settle(int((transfer.sent_at + transfer.late + transfer.duration).max()))
        return released

    def _update_plan(self, transfer: Any) -> None:
        """Add the delay that messages on the server's link have had so far."""
        for position, flow in transfer.flows.items():
            if flow is not None:
                end = flow.link.earliest_end(flow, self.sim.queue.now)
                transfer.late[position] = end - transfer.sent_at[position] - transfer.duration[position]

    # ---- arrival -------------------------------------------------------------------------------------

    def deliver(self, transfer: Transfer) -> None:
        """End a transfer, and pass its content to the strategy.

        A message to a client that is offline now is lost, but its bytes count.
        """
        sim = self.sim
        if transfer.tensors is None:
            self._end(transfer)
            return
        # `exchange` has left out clients that were offline at the start of a gossip step, so all its messages arrive.
        received = transfer.gossip or transfer.dst[0] < 0 or sim.system.availability.online[transfer.dst[0]]
        self._end(transfer, bool(received))
        if transfer.gossip:
            sim._step_began = int(transfer.sent_at) / NS
            sim.strategy.on_exchange(sim, step_result(transfer.tensors, sim.clients), transfer.tag)
            sim._step_began = None
        elif received:
            src, dst = transfer.src.item(), transfer.dst.item()
            sim.strategy.on_message(sim, src, dst, transfer.tensors, transfer.tag)

    def _end(self, transfer: Transfer, received: bool = True) -> None:
        """Write the messages of a transfer to the table.

        The time of arrival is None for messages that were not received, or that are not due yet.
        """
        now = self.sim.queue.now
        arrived_bytes = self._arrived_bytes(transfer)
        self._logged_bytes = _add_bytes(self._logged_bytes, transfer, arrived_bytes)
        self._logged_backhaul += _server_bytes(transfer, arrived_bytes)
        for call in self.sim.accounts.on_transfer_end:
            call(self.sim, transfer, arrived_bytes)
        due = transfer.sent_at + np.maximum(1, transfer.late + transfer.duration)
        tag = "" if transfer.tag is None else str(transfer.tag)
        columns = np.broadcast_arrays(transfer.src, transfer.dst, transfer.sent_at, due, arrived_bytes)
        for src, dst, sent_at, due_at, nbytes in np.stack(columns, axis=1).tolist():
            arrived_at = due_at / NS if received and due_at <= now else None
            if sent_at <= now:  # at the end of a run, some clients may not have computed their losses yet
                self.log.append((src, dst, sent_at / NS, arrived_at, nbytes, tag))
        del self._transfers[transfer]

    def _arrived_bytes(self, transfer: Transfer) -> NDArray[np.int64]:
        """Return how many bytes of each message have arrived until now, ``[k]``."""
        if transfer.flows:
            self._update_plan(transfer)
        elapsed = self.sim.queue.now - transfer.sent_at
        # Every message takes at least one nanosecond, even if the network model returns a duration of 0.
        nbytes = np.where(np.greater(elapsed, 0), transfer.nbytes, 0)
        return self.sim.system.network.arrived_bytes(nbytes, elapsed - transfer.late, transfer.duration)

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes that have arrived so far: those from the server and all others.

        Parts of messages that are on their way are included.
        """
        total = self._logged_bytes
        for each in self.open_transfers():
            total = _add_bytes(total, *each)
        return total

    def backhaul_bytes(self) -> int:
        """Return the bytes of messages from and to the server that have arrived so far."""
        return self._logged_backhaul + sum(_server_bytes(*each) for each in self.open_transfers())

    def open_transfers(self) -> list[tuple[Transfer, NDArray[np.int64]]]:
        """Return the transfers that have not ended, each with the bytes of its messages that have arrived, ``[k]``."""
        return [(transfer, self._arrived_bytes(transfer)) for transfer in self._transfers]

    def finish(self) -> None:
        """Write all messages that have not arrived to the table, at the end of the run."""
        for transfer in list(self._transfers):
            self._end(transfer)

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. Its objects are shared with the run, not copied."""
        return {
            "logged_bytes": self._logged_bytes,
            "logged_backhaul": self._logged_backhaul,
            "rows": len(self.log),
            "transfers": list(self._transfers),
            "peer_links": self._peer_links,
        }

    def restore(self, snapshot: dict[str, Any], rows: list[pa.Table]) -> None:
        """Load a state returned by :meth:`snapshot`; ``rows`` are the table ``links``, read from disk."""
        self._logged_bytes = snapshot["logged_bytes"]
        self._logged_backhaul = snapshot["logged_backhaul"]
        self._transfers = dict.fromkeys(snapshot["transfers"])
        self._peer_links = snapshot["peer_links"]
        self.log.load(rows)


def _add_bytes(total: tuple[int, int], transfer: Transfer, arrived_bytes: NDArray[np.int64]) -> tuple[int, int]:
    """Return ``total``, the bytes from the server and all others, plus the bytes of a transfer that have arrived."""
    down, up = total
    count = int(arrived_bytes.sum())
    if not count or max(transfer.src[0], transfer.dst[0]) < 0:  # no client takes part
        return total
    return (down + count, up) if transfer.src[0] < 0 else (down, up + count)


def _server_bytes(transfer: Transfer, arrived_bytes: NDArray[np.int64]) -> int:
    return int(arrived_bytes.sum()) if SERVER in transfer.src[:1] or SERVER in transfer.dst[:1] else 0
