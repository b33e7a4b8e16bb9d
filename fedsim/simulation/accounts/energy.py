"""Measures the energy that clients use, see :mod:`fedsim.devices.costs`.

The meter keeps whole nanoseconds and bytes for each client, and multiplies them by powers when it is read. So neither a
reading nor a resume changes a bit of later readings. A client has one radio: transfers that overlap, such as those of a
gossip step, share its time and wake it once.
"""

from __future__ import annotations

import math
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.event_queue import LONGEST, NS, to_ns
from fedsim.core.records.costs import JOULES
from fedsim.devices.costs import Energy
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.network.messages import Transfer
from fedsim.simulation.state.live_tasks import LiveTask

_Integers = NDArray[np.int64]
_Floats = NDArray[np.float64]

_Use = tuple[int, int, int, int, int, int]
"""A client; the start and the end of one use of its radio (ns); its time of training (ns); its bytes down and up."""

_TRAINING, _DOWN, _UP, _RADIO, _WAKES, _TAIL = range(6)
"""The columns of the sums."""

_NEVER = -LONGEST
"""The end of the last transfer of a client that has had none."""

_FOLD_AFTER = 4096
"""Number of recorded uses after which they are added to the sums, even without a reading."""


class Meter(Account):
    """The energy of each client of a run.

    Args:
        costs: the prepared powers.
        clients: number of clients.
    """

    key, column = "meter", JOULES

    def __init__(self, costs: Energy, clients: int) -> None:
        training, self._idle_watts = costs.watts()
        self._watts, self._radio = training - self._idle_watts, costs.radio_model()
        self._tail = to_ns(self._radio.tail_seconds)
        self._sums = np.zeros((clients, 6), dtype=np.int64)
        self._last_end = np.full(clients, _NEVER, dtype=np.int64)
        """When the last transfer in the sums has ended."""
        self._uses: list[_Use] = []
        """Uses that are not in the sums yet. Tasks are not closed in the order of their transfers."""
        self._wasted = np.zeros((clients, 6), dtype=np.int64)
        """Sums of the closed tasks whose updates were not applied, without waking."""
        self._before_pause: dict[int, tuple[int, ...]] = {}
        """Times and bytes of open tasks that are recorded already, by id."""
        self._online_changes = np.zeros(clients, dtype=np.int64)
        """The times at which each client went offline, minus those at which it came online."""
        self._next_fold = _FOLD_AFTER
        self._ceiling, self._bounded = math.inf, 0
        """An upper bound of the joules in the last reading and in the first ``_bounded`` uses, with their tails."""
        self._largest_watts = float(self._watts.max()) + self._radio.watts

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        return cls(sim.system.costs, sim.clients) if isinstance(sim.system.costs, Energy) else None

    # ---- events ----------------------------------------------------------------------------------------

    @override
    def on_task_resume(self, sim: AccountedRun, task: LiveTask) -> None:
        done = _done(sim, task)
        self._uses += self._uses_of_task(task, done, sim.queue.now)
        self._before_pause[task.id] = done

    @override
    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        done = down, training, up, down_bytes, up_bytes = _done(sim, task)
        self._uses += self._uses_of_task(task, done, sim.queue.now)
        self._before_pause.pop(task.id, None)
        if outcome not in ("applied", "answered"):
            self._wasted[task.client, :_WAKES] += training, down_bytes, up_bytes, down + up

    @override
    def on_transfer_end(self, sim: AccountedRun, transfer: Transfer, arrived_bytes: _Integers) -> None:
        self._uses += self._uses_of_transfer(transfer, arrived_bytes, sim.queue.now)

    @override
    def on_availability(self, sim: AccountedRun, came_online: _Integers, went_offline: _Integers) -> None:
        self._online_changes[came_online] -= sim.queue.now
        self._online_changes[went_offline] += sim.queue.now

    @override
    def on_instant_end(self, sim: AccountedRun) -> None:
        """Keep the list of uses short in a run that seldom reads the meter."""
        if len(self._uses) > self._next_fold:
            self._read(sim)

    def _uses_of_task(self, task: LiveTask, done: tuple[int, ...], now: int) -> list[_Use]:
        """Return the download with the training, and the upload, since the last pause of a task."""
        before = self._before_pause.get(task.id, (0,) * 5)
        down, training, up, down_bytes, up_bytes = (total - part for total, part in zip(done, before, strict=True))
        last = task.active_until(now)
        down_end, up_end = min(last, task.trains_at), min(last, task.arrives_at)
        return [
            (task.client, down_end - down, down_end, training, down_bytes, 0),
            (task.client, up_end - up, up_end, 0, 0, up_bytes),
        ]

    def _uses_of_transfer(self, transfer: Transfer, arrived_bytes: _Integers, now: int) -> list[_Use]:
        """Return the uses of the senders and receivers of messages until now, with the computation of losses."""
        sent_at = transfer.sent_at
        end = np.minimum(now, sent_at + transfer.late + transfer.duration)
        computed = np.clip(now - sent_at + transfer.computing, 0, transfer.computing)
        columns = np.broadcast_arrays(
            transfer.src, transfer.dst, np.minimum(sent_at, end), end, computed, arrived_bytes
        )
        rows = np.stack(columns, axis=1).tolist()
        sent = [(src, start, end, training, 0, size) for src, _, start, end, training, size in rows if src >= 0]
        return sent + [(dst, start, end, 0, size, 0) for _, dst, start, end, _, size in rows if dst >= 0]

    # ---- readings --------------------------------------------------------------------------------------

    @override
    def total(self, sim: AccountedRun) -> float:
        """Return the energy of all clients until now, with the parts of running tasks and messages."""
        return float(self._joules(self._read(sim)).sum())

    @override
    def has_used(self, sim: AccountedRun, limit: float) -> bool:
        """Return whether all clients together have used this energy.

        A reading takes up to a hundred times as long as an instant, so it is only made if a bound does not decide.
        """
        for _, start, end, training, down, up in self._uses[self._bounded :]:
            self._ceiling += self._at_most(end - start + training, down + up, 1)
        self._bounded, now, tasks = len(self._uses), sim.queue.now, list(sim.open_tasks())
        busy = sum(now - task.arguments.dispatched_at for task in tasks)
        bound = self._at_most(busy, sum(task.down_bytes + task.up_bytes for task in tasks), 2 * len(tasks))
        for transfer, arrived_bytes in sim.open_transfers():
            ends = 2 * len(arrived_bytes)
            longest = int(np.max(now - transfer.sent_at + transfer.computing, initial=0))
            bound += self._at_most(ends * longest, 2 * int(arrived_bytes.sum()), ends)
        return (self._ceiling + bound) * (1 + 1e-6) >= limit and self.total(sim) >= limit

    def _at_most(self, busy: int, nbytes: int, transfers: int) -> float:
        """Return the most energy that a time (ns), a number of bytes and a number of transfers can take."""
        radio = self._radio
        per_byte = 8e-6 * max(radio.down_joules_per_mbit, radio.up_joules_per_mbit)
        waking = radio.wake_joules + radio.tail_watts * radio.tail_seconds
        return self._largest_watts * busy / NS + per_byte * nbytes + waking * transfers

    @override
    def summary(self, sim: AccountedRun) -> dict[str, float]:
        """Return the sums of :meth:`client_columns`, and the joules of the client that has used most."""
        columns = self.client_columns(sim)
        totals = {name: float(values.sum()) for name, values in columns.items()}
        return {**totals, "largest_client_joules": float(columns[JOULES].max())}

    @override
    def client_columns(self, sim: AccountedRun) -> dict[str, _Floats]:
        """Return ``joules``, ``wasted_joules`` and ``idle_joules`` of each client until now, ``[clients]`` each.

        Wasted joules are those of closed tasks whose updates were not applied. These tasks have the same share of the
        client's waking as of its radio's time. Idle joules are the idle power times the time online; the other numbers
        leave them out.
        """
        sums = self._read(sim)
        wasted = self._wasted.astype(np.float64)
        share = np.minimum(1.0, wasted[:, _RADIO] / np.maximum(1, sums[:, _RADIO]))
        wasted[:, _RADIO:] = sums[:, _RADIO:] * share[:, None]
        online = self._online_changes + sim.queue.now * sim.system.availability.online
        return {
            "joules": self._joules(sums),
            "wasted_joules": self._joules(wasted),
            "idle_joules": self._idle_watts * (online / NS),
        }

    def _joules(self, sums: NDArray[Any]) -> _Floats:
        """Return the energy ``[clients]`` of sums ``[clients, 6]``."""
        radio = self._radio
        timed = self._watts * sums[:, _TRAINING] + radio.watts * sums[:, _RADIO] + radio.tail_watts * sums[:, _TAIL]
        moved = radio.down_joules_per_mbit * sums[:, _DOWN] + radio.up_joules_per_mbit * sums[:, _UP]
        joules: _Floats = timed / NS + 8e-6 * moved + radio.wake_joules * sums[:, _WAKES]
        return joules

    def _read(self, sim: AccountedRun) -> _Integers:
        """Return the sums until now. Recorded uses that no open one precedes go into the stored sums for good."""
        now = sim.queue.now
        running = [use for task in sim.open_tasks() for use in self._uses_of_task(task, _done(sim, task), now)]
        running += [use for each in sim.open_transfers() for use in self._uses_of_transfer(*each, now)]
        recorded, unfinished = (np.array(each, dtype=np.int64).reshape(-1, 6) for each in (self._uses, running))
        on_air = unfinished[unfinished[:, 2] > unfinished[:, 1]]
        earliest = np.full(sim.clients, now, dtype=np.int64)
        np.minimum.at(earliest, on_air[:, 0], on_air[:, 1])
        is_final = recorded[:, 1] <= earliest[recorded[:, 0]]
        self._add(self._sums, self._last_end, recorded[is_final])
        self._uses = [tuple(each) for each in recorded[~is_final].tolist()]
        self._next_fold = _FOLD_AFTER + 2 * (len(self._uses) + len(running))
        sums, last_end = self._sums.copy(), self._last_end.copy()
        self._add(sums, last_end, np.concatenate([recorded[~is_final], unfinished]))
        sums[:, _TAIL] += np.where(last_end == _NEVER, 0, np.minimum(now - last_end, self._tail))
        awake = int(np.count_nonzero(now - last_end <= self._tail))
        self._ceiling, self._bounded = float(self._joules(sums).sum()) + self._at_most(0, 0, awake), len(self._uses)
        return sums

    def _add(self, sums: _Integers, last_end: _Integers, uses: _Integers) -> None:
        """Add uses ``[k, 6]`` in place; none of them begins before one that is in the sums."""
        np.add.at(sums[:, :_RADIO], uses[:, 0], uses[:, 3:])
        transfers = uses[uses[:, 2] > uses[:, 1], :3]
        for client, start, end in transfers[np.argsort(transfers[:, 1], kind="stable")].tolist():
            before = last_end.item(client)
            if start - before > self._tail:
                sums[client, _WAKES] += 1
            if start > before > _NEVER:
                sums[client, _TAIL] += min(start - before, self._tail)
            if end > before:
                sums[client, _RADIO] += end - max(start, before)
                last_end[client] = end

    # ---- checkpoints -----------------------------------------------------------------------------------

    @override
    def snapshot(self) -> dict[str, Any]:
        saved = ("_sums", "_last_end", "_uses", "_wasted", "_before_pause", "_online_changes")
        return {name: getattr(self, name) for name in saved}

    @override
    def restore(self, sim: AccountedRun, snapshot: dict[str, Any]) -> None:
        for name in self.snapshot():
            setattr(self, name, snapshot[name])
        self._ceiling, self._bounded = math.inf, 0


def _done(sim: AccountedRun, task: LiveTask) -> tuple[int, ...]:
    """Return the times of download, training and upload of a task until now, and its bytes down and up."""
    now = sim.queue.now
    return *task.worked(now), *task.transferred(now, sim.system.network)
