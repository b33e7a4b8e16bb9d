"""The states that clients have reached in tasks whose updates wait at the server.

A client may start a task while its last update waits, for example in the buffer of FedBuff. Like a real device, it
continues from the state of that task. The later task is then a **successor** of the earlier one.

=====================================  =============================================================================
a waiting update is                    its state
=====================================  =============================================================================
used                                   is stored, except for the tensors that a successor has already stored
rejected before a successor has begun  is dropped
rejected after a successor has begun   stays with the client, except for *mirrored* tensors. If there are any, the
                                       successors are rejected, too, because their updates are computed from them
=====================================  =============================================================================

A tensor is **mirrored** if the server's state may include it, as SCAFFOLD's mean of control variates does.
The feedback vectors of a codec are always dropped with their update, and a running successor is then rejected.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.client.sgd import OPTIMIZER_PREFIX
from fedsim.client.states import checked_initial_state
from fedsim.core.vectors import Layout
from fedsim.problems.sharing import PREVIOUS, PRIVATE


def is_mirrored(name: str, rules: Iterable[LocalSGD]) -> bool:
    """Return whether the server's state may include the tensor ``name`` of a client's state; True if unknown."""
    if name in ("own", PRIVATE, PREVIOUS) or name.startswith(OPTIMIZER_PREFIX):
        return False
    return not any(name in rule.unmirrored_state for rule in rules)


def has_mirrored_vector(rules: Collection[LocalSGD], layout: Layout) -> bool:
    """Return whether clients have enough mirrored state for a vector like the model's, such as a control variate."""
    state = {name: x for rule in rules for name, x in checked_initial_state(rule, layout).items()}
    mirrored = sum(x.numel() for name, x in state.items() if is_mirrored(name, rules))
    return mirrored >= max(layout.size - layout.statistics, 1)


@dataclass
class _Entry:
    """The state after one task."""

    task: int
    state: dict[str, Tensor]
    """The tensors that no newer stored state replaces."""
    mirrored: list[str]
    """Names of the mirrored tensors that the task has produced."""
    has_successor: bool = False
    is_successor_used: bool = False
    is_rejected: bool = False


class WaitingStates:
    """The states of each client that are newer than its stored state."""

    def __init__(self) -> None:
        self._entries: dict[int, list[_Entry]] = {}
        """By client, the oldest first."""
        self.revoked: set[int] = set()
        """Ids of the tasks that began from mirrored state which the server has rejected since."""

    def add(self, client: int, task: int, state: dict[str, Tensor], mirrored: list[str]) -> None:
        """Add the state of a task whose update arrives now; ``mirrored`` are the names of its mirrored tensors."""
        self._entries.setdefault(client, []).append(_Entry(task, state, mirrored))

    def newest(self, client: int, stored: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the state from which the next task of a client starts, given its stored state."""
        for entry in self._entries.get(client, ()):
            stored = stored | entry.state
        return stored

    def begin_task(self, client: int) -> None:
        """Record that a task starts from :meth:`newest`."""
        for entry in self._entries.get(client, ()):
            entry.has_successor = True

    def accept(self, client: int, task: int) -> dict[str, Tensor]:
        """Remove the state of a task whose update is used, and return the tensors to store."""
        if (used := self._find(client, task)) is None:
            return {}
        to_store: dict[str, Tensor] = {}
        remaining: list[_Entry] = []
        for entry in self._entries[client]:
            if entry is used or (entry.is_rejected and entry.task < task):
                to_store |= entry.state
                for older in remaining:
                    older.state = _without(older.state, entry.state)
                    older.is_successor_used = True
            else:
                remaining.append(entry)
        self._set(client, remaining)
        return to_store

    def is_irrevocable(self, client: int, task: int) -> bool:
        """Return whether the server has used an update that was computed from the mirrored state of this task."""
        entry = self._find(client, task)
        return entry is not None and bool(entry.mirrored) and entry.is_successor_used

    def reject(self, client: int, task: int, running: int | None) -> list[int]:
        """Drop what a rejected task must not leave, and return the ids of waiting updates to reject with it.

        Args:
            client: the client.
            task: id of the task.
            running: id of the client's running task, which may be added to :attr:`revoked`; None if it has none.
        """
        if (first := self._find(client, task)) is None:
            return []
        entries, rejected = self._entries[client], [first]
        if first.mirrored and first.has_successor and not first.is_successor_used:
            rejected += [each for each in entries if each.task > task and not each.is_rejected]
            self.revoked.update([each.task for each in rejected[1:]], [] if running is None else [running])
        for entry in rejected:
            entry.is_rejected = True
            entry.state = _without(entry.state, entry.mirrored) if entry.has_successor else {}
            for older in entries:  # so that a series of rejections does not fill the memory
                if older.is_rejected and older.task < entry.task:
                    older.state = _without(older.state, entry.state)
        self._set(client, [each for each in entries if each.state or not each.is_rejected])
        return [each.task for each in rejected[1:]]

    def _find(self, client: int, task: int) -> _Entry | None:
        return next((each for each in self._entries.get(client, ()) if each.task == task), None)

    def _set(self, client: int, entries: list[_Entry]) -> None:
        if entries:
            self._entries[client] = entries
        else:
            del self._entries[client]

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`."""
        entries = {client: [{**vars(each)} for each in entries] for client, entries in self._entries.items()}
        return {"entries": entries, "revoked": sorted(self.revoked)}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        self._entries = {client: [_Entry(**each) for each in saved] for client, saved in snapshot["entries"].items()}
        self.revoked = set(snapshot["revoked"])


def _without(state: dict[str, Tensor], names: Iterable[str]) -> dict[str, Tensor]:
    left_out = set(names)
    return {name: x for name, x in state.items() if name not in left_out}
