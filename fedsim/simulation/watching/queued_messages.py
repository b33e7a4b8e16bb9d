"""Warns if peers have sent much more than their links could carry."""

from __future__ import annotations

from typing import cast

import numpy as np
from typing_extensions import override

from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.network.messages import Transfer


class QueuedMessages(Account):
    """Checks at the end of a run whether most of its messages are still between peers."""

    @override
    def on_run_end(self, sim: AccountedRun) -> None:
        transfers = [each for each, _ in sim.open_transfers()]
        of_peers = [each for each in transfers if (each.src >= 0).all() and (each.dst >= 0).all()]
        now = sim.queue.now
        queued = sum(int((each.sent_at + each.late + each.duration > now).sum()) for each in of_peers)
        total = len(cast(Simulation, sim).links.log) + sum(len(each.src) for each in transfers)
        if sim.stopped is not None and 2 * queued > total and _has_backlog(of_peers, now):
            sim.announce(
                f"{queued:,} of {total:,} messages were still queued at the end: peers send faster than their links "
                "carry, so they receive old messages; send less often or to fewer peers, or choose a faster network",
                "queued messages",
            )


def _has_backlog(transfers: list[Transfer], now: int) -> bool:
    """Return whether a message waits for a link while one that its peer has sent at an earlier time is under way.

    Without this, a run may just have ended during its first exchange. ``transfers`` are in the order of sending.
    """
    first_sent: dict[int, int] = {}
    for transfer in transfers:
        sent_at = int(transfer.sent_at)
        waits = np.broadcast_to(sent_at + transfer.late > now, transfer.src.shape)
        for peer, is_waiting in zip(transfer.src.tolist(), waits.tolist(), strict=True):
            if first_sent.setdefault(peer, sent_at) < sent_at and is_waiting:
                return True
    return False
