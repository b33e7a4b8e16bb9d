"""Messages besides the downloads and uploads of tasks, and the table ``links``.

A **message** (``fed.send``) goes from one client to another, or between a client and the server. In a **gossip step**
(``fed.exchange``) all clients send their vectors to their neighbours, and each client computes a weighted mean of the
vectors that it gets. A **transfer** is a single message or all messages of a gossip step. The network model gives each
message a duration. When the last message of a transfer is due, the strategy gets the content, and each message becomes
a row of the table.

If clients are selected by their losses, the models and the losses that are sent for this purpose are transfers, too.
The strategy does not get them. The downloads and uploads of tasks are handled in ``lifecycle``, not here.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import TensorSpec
from fedsim.communication import message_bytes
from fedsim.core.event_queue import NS, Phase
from fedsim.core.log import LINK_COLUMNS, Log
from fedsim.federation import SERVER
from fedsim.simulation.state import RunState
from fedsim.topology import mix, mix_with_variance

if TYPE_CHECKING:
    import pyarrow as pa


LOSS_BYTES = 4
"""Size of the message with which a client reports its loss."""


@dataclass(slots=True, eq=False)
class Transfer:
    """A single message, or all ``k`` messages of a gossip step, which are sent together."""

    tensors: dict[str, Tensor] | None
    """The content of a message; None if the strategy does not get it. A gossip step has its result here, ``mixed
    [clients, d]``: the new vector of each client, which is computed when the step starts. If there is also
    ``rows``, it has only these rows, and the others are 0."""
    gossip: bool
    """Whether this is a gossip step."""
    tag: Any
    """The value that the strategy has given to the message or gossip step."""
    src: NDArray[np.int64]
    """Senders, ``[k]``."""
    dst: NDArray[np.int64]
    """Receivers, ``[k]``."""
    nbytes: int | NDArray[np.int64]
    """Size of each message, one number or ``[k]``."""
    sent_at: int | NDArray[np.int64]
    """Time at which each message is sent (ns), one number or ``[k]``."""
    duration: NDArray[np.int64]
    """Time that each message takes (ns), ``[k]``."""


class Links:
    """All messages and gossip steps of a run, and the table ``links``, which gets a row for each message.

    Args:
        sim: state of the run, such as its clock and devices.
    """

    def __init__(self, sim: RunState) -> None:
        self.sim = sim
        self.log = Log(LINK_COLUMNS)
        """The table ``links``, with all messages that have ended."""
        self._logged_bytes = 0, 0
        """Bytes that have arrived, of all messages in the table: those from the server and all others."""
        self._transfers: dict[Transfer, None] = {}
        """Transfers that have not ended, in the order in which they were sent. The keys of a dict are used as a set,
        because sets have no order."""

    def send(self, src: int, dst: int, tag: Any, tensors: dict[str, Tensor]) -> None:
        """Send a message; see :meth:`fedsim.Federation.send`."""
        sim, network = self.sim, self.sim.system.network
        for end in (src, dst):
            if end != SERVER and not 0 <= end < sim.clients:
                raise ValueError(f"no client {end}: clients are 0 to {sim.clients - 1}, the server is {SERVER}")
        if src == dst:
            raise ValueError(f"client {src} cannot send to itself")
        payload = {name: tensor.detach().clone() for name, tensor in tensors.items()}
        nbytes = message_bytes([TensorSpec(tuple(x.shape), x.dtype) for x in payload.values()], sim.layout)
        sender, receiver = np.array([src]), np.array([dst])
        if src == SERVER:
            duration = network.down(receiver, nbytes)
        elif dst == SERVER:
            duration = network.up(sender, nbytes)
        else:
            duration = network.link(sender, receiver, nbytes)
        transfer = Transfer(
            payload, gossip=False, tag=tag, src=sender, dst=receiver, nbytes=nbytes, sent_at=sim.queue.now,
            duration=duration,
        )  # fmt: skip
        self._start(transfer)

    def exchange(self, vectors: Tensor, mixing_matrix: Tensor, tag: Any, keep_variance: bool) -> None:
        """Start a gossip step; see :meth:`fedsim.Federation.exchange`. Clients that are offline keep their vectors."""
        sim = self.sim
        count, size = sim.clients, sim.layout.size
        if tuple(vectors.shape) != (count, size) or tuple(mixing_matrix.shape) != (count, count):
            raise ValueError(
                f"exchange needs vectors [{count}, {size}] and a mixing matrix [{count}, {count}], "
                f"got {tuple(vectors.shape)} and {tuple(mixing_matrix.shape)}"
            )
        # In bfloat16, three weights of 1/3 have the sum 1.002, and the models would grow in every step.
        weight_dtype = torch.promote_types(sim.layout.dtype, torch.float32)
        weights = _without_offline(mixing_matrix.detach().to(weight_dtype), sim.system.availability.online)
        # Each non-zero weight outside the diagonal is a message from the client of its column to the client of its row.
        sparse = weights.to_sparse().coalesce()
        dst, src = sparse.indices()[:, sparse.values() != 0].numpy()
        dst, src = dst[dst != src], src[dst != src]
        # The channel compresses the vectors if compression is on, and then mixes them. Its random numbers depend on the
        # last argument, so they differ between gossip steps.
        vectors = vectors.detach().to(sim.layout.dtype)
        mixing = partial(mix_with_variance, layout=sim.layout) if keep_variance else mix
        mixed = sim.channel.gossip(vectors, partial(mixing, weights), sim.queue.now)
        tensors, rows = {"mixed": mixed}, torch.from_numpy(np.unique(sparse.indices()[0].numpy()))
        if len(rows) < count and not sim.channel.compression.active:
            # The other rows are 0. With them, many exchanges between pairs of peers would fill the memory.
            tensors = {"mixed": mixed[rows], "rows": rows}
        nbytes = sim.channel.vector_bytes
        transfer = Transfer(
            tensors, gossip=True, tag=tag, src=src, dst=dst, nbytes=nbytes, sent_at=sim.queue.now,
            duration=sim.system.network.link(src, dst, nbytes),
        )  # fmt: skip
        self._start(transfer)

    def send_losses(self, clients: NDArray[np.int64], chosen: NDArray[np.int64]) -> int:
        """Let clients download the model and report their losses. Return when the last report will arrive (ns).

        Args:
            clients: ids of the clients, ``[k]``.
            chosen: clients that get a task now. They only download the model once, which is part of their tasks.
        """
        sim, network, compute = self.sim, self.sim.system.network, self.sim.system.compute
        now, server, tag = sim.queue.now, np.full(len(clients), SERVER), "loss"
        model_bytes = np.array([sim.channel.download(each, sim.current, sim.version)[1] for each in clients.tolist()])
        batches = sim.strategy.jobs["train"].batches_per_epoch(sim.samples[clients])
        download, upload = network.down(clients, model_bytes), network.up(clients, LOSS_BYTES)
        sent_at = now + download + compute.loss_durations(clients, batches, sim.samples[clients])
        others = ~np.isin(clients, chosen)
        sim.channel.client_versions[clients[others]] = sim.version
        self._start(
            Transfer(None, False, tag, server[others], clients[others], model_bytes[others], now, download[others])
        )
        self._start(Transfer(None, False, tag, clients, server, LOSS_BYTES, sent_at, upload))
        return int((sent_at + upload).max())

    def _start(self, transfer: Transfer) -> None:
        """Add the event that ends a transfer when its slowest message is due, at least one nanosecond from now."""
        self._transfers[transfer] = None
        due = int((transfer.sent_at + transfer.duration).max(initial=self.sim.queue.now + 1))
        # Single messages with the same time are ordered by receiver, and then by sender.
        order = () if transfer.gossip or transfer.tensors is None else (transfer.dst.item(), transfer.src.item())
        self.sim.queue.add(due, Phase.MESSAGE, ("message", transfer), *order)

    def deliver(self, transfer: Transfer) -> None:
        """End a transfer, and pass its content to the strategy.

        A message to a client that is offline now is lost, but its bytes count.
        """
        sim = self.sim
        if transfer.tensors is None:
            self._end(transfer)
            return
        # `exchange` has left out clients that were offline at the start of a gossip step, so all its messages arrive.
        received = transfer.gossip or transfer.dst[0] == SERVER or sim.system.availability.online[transfer.dst[0]]
        self._end(transfer, bool(received))
        if transfer.gossip:
            mixed = transfer.tensors["mixed"]
            if "rows" in transfer.tensors:
                mixed = mixed.new_zeros(sim.clients, sim.layout.size).index_copy_(0, transfer.tensors["rows"], mixed)
            sim.strategy.on_exchange(sim, mixed, transfer.tag)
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
        due = transfer.sent_at + np.maximum(1, transfer.duration)
        tag = "" if transfer.tag is None else str(transfer.tag)
        columns = np.broadcast_arrays(transfer.src, transfer.dst, transfer.sent_at, due, arrived_bytes)
        for src, dst, sent_at, due_at, nbytes in np.stack(columns, axis=1).tolist():
            arrived_at = due_at / NS if received and due_at <= now else None
            if sent_at <= now:  # at the end of a run, some clients may not have computed their losses yet
                self.log.append((src, dst, sent_at / NS, arrived_at, nbytes, tag))
        del self._transfers[transfer]

    def _arrived_bytes(self, transfer: Transfer) -> NDArray[np.int64]:
        """Return how many bytes of each message have arrived until now, ``[k]``."""
        elapsed = self.sim.queue.now - transfer.sent_at
        # Every message takes at least one nanosecond, even if the network model returns a duration of 0.
        nbytes = np.where(np.greater(elapsed, 0), transfer.nbytes, 0)
        return self.sim.system.network.arrived_bytes(nbytes, elapsed, transfer.duration)

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes that have arrived so far: those from the server and all others.

        Parts of messages that are on their way are included.
        """
        total = self._logged_bytes
        for transfer in self._transfers:
            total = _add_bytes(total, transfer, self._arrived_bytes(transfer))
        return total

    def finish(self) -> None:
        """Write all messages that have not arrived to the table, at the end of the run."""
        for transfer in list(self._transfers):
            self._end(transfer)

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. Its objects are shared with the run, not copied."""
        return {"logged_bytes": self._logged_bytes, "rows": len(self.log), "transfers": list(self._transfers)}

    def restore(self, snapshot: dict[str, Any], rows: list[pa.Table]) -> None:
        """Load a state returned by :meth:`snapshot`; ``rows`` are the table ``links``, read from disk."""
        self._logged_bytes = snapshot["logged_bytes"]
        self._transfers = dict.fromkeys(snapshot["transfers"])
        self.log.load(rows)


def _add_bytes(total: tuple[int, int], transfer: Transfer, arrived_bytes: NDArray[np.int64]) -> tuple[int, int]:
    """Return ``total``, the bytes from the server and all others, plus the bytes of a transfer that have arrived."""
    down, up = total
    count = int(arrived_bytes.sum())
    return (down + count, up) if SERVER in transfer.src[:1] else (down, up + count)


def _without_offline(mixing_matrix: Tensor, online: NDArray[np.bool_]) -> Tensor:
    """Return the mixing matrix for a gossip step in which offline clients neither send nor receive.

    The weights of offline neighbours are added to the diagonal. The sums of rows do not change, and for a symmetric
    matrix the sums of columns do not change either, so that a gossip step keeps the mean of all vectors.
    """
    reachable = torch.from_numpy(online.copy())
    if mixing_matrix.is_sparse:
        (rows, columns), values = mixing_matrix.coalesce().indices(), mixing_matrix.coalesce().values()
        usable = reachable[rows] & reachable[columns] | (rows == columns)
        # Move each unusable weight to the diagonal of its row. The position on the diagonal then has several entries,
        # which coalesce() adds.
        indices = torch.stack([rows, torch.where(usable, columns, rows)])
        return torch.sparse_coo_tensor(indices, values, mixing_matrix.shape, check_invariants=True).coalesce()
    usable = reachable[:, None] & reachable[None, :] | torch.eye(len(reachable), dtype=torch.bool)
    usable_weights = torch.where(usable, mixing_matrix, 0)
    usable_weights.diagonal().add_((mixing_matrix - usable_weights).sum(dim=1))
    return usable_weights
