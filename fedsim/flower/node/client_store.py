"""The state that a node keeps for its client between tasks, such as a control variate."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import safetensors.torch
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from torch import Tensor

from fedsim.core.disk.files import write
from fedsim.core.errors import FedsimError, error_text
from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.messages import EvaluationRequest, MessageError, TaskRequest, pack_tensors, unpack_tensors

logger = logging.getLogger("fedsim")

CURRENT = "fedsim.committed"
"""The name of the record that holds the client's current state."""

PENDING = "fedsim.pending."
"""The beginning of the names of records with pending states. The id of the task follows."""

_LEFT = "fedsim.left."
"""The beginning of the names of records with the unmirrored state of a task that was rejected after a successor had
begun. The id of the task follows."""

_BEGUN = "fedsim.begun"
"""The name of the record with the id of the last task that has begun from a pending state."""

FEEDBACK = "fedsim.feedback"
"""The name of the record with the vectors by which the client corrects the errors of the compression in its next
update. If a dot and the id of a task follow, the server has not yet used that task's update."""

STATE_CHANGES = "fedsim.state_changes"
"""The name of the record that counts how often the current state has changed."""

RESET = "fedsim.reset"
"""The name of the record with :attr:`~fedsim.flower.messages.TaskReport.reset_at`."""


class ClientStore:
    """The client's state, in Flower's records.

    The new state of a task is pending until the server has used or discarded the task's update. Later tasks start from
    it, by the rules of :mod:`fedsim.simulation.state.waiting`.

    Args:
        records: the attribute ``state`` of the Flower context.
    """

    def __init__(self, records: RecordDict) -> None:
        self.records = records

    def resolve(
        self, accepted: Iterable[int], undecided: Iterable[int], is_mirrored: Callable[[str], bool] = lambda name: True
    ) -> None:
        """Replace the current state by the pending states of accepted tasks, and delete the states of discarded tasks.

        Args:
            accepted: ids of tasks whose updates the server has used, in this order. The server may list a task more
                than once, so tasks without a pending state are ignored.
            undecided: ids of tasks whose updates the server may still use. Their states stay pending.
            is_mirrored: returns whether the server's state may include a tensor, given its name.
        """
        accepted = list(accepted)
        not_discarded = {*accepted, *undecided}
        self._resolve_feedback(accepted, not_discarded)
        begun = int(str(self.records[_BEGUN]["task"])) if _BEGUN in self.records else -1
        for task, name in self._newer(PENDING):
            if task not in not_discarded:
                state = self.records.array_records.pop(name)
                if task < begun and (left := {key: x for key, x in state.items() if not is_mirrored(key)}):
                    self.records[f"{_LEFT}{task}"] = ArrayRecord(left)
                    self._remove_from_older(task, left, _LEFT)
        for task in accepted:
            if f"{PENDING}{task}" in self.records:
                for older, name in [*self._newer(_LEFT), (task, f"{PENDING}{task}")]:
                    if older <= task:
                        state = self.records.array_records.pop(name)
                        self.records[CURRENT] = ArrayRecord({**self.records.get(CURRENT, {}), **state})
                        self._remove_from_older(older, state, PENDING)
                self.records[STATE_CHANGES] = ConfigRecord({"count": self.state_changes() + 1})

    def _resolve_feedback(self, accepted: list[int], not_discarded: set[int]) -> None:
        pending = self._newer(f"{FEEDBACK}.")
        last_used = max((task for task, _ in pending if task in accepted), default=-1)
        for task, name in pending:
            if task == last_used:
                self.records[FEEDBACK] = self.records[name]
            if task <= last_used or task not in not_discarded:
                del self.records[name]

    def _newer(self, *prefixes: str) -> list[tuple[int, str]]:
        """Return the task and the name of each record with one of these prefixes, the oldest task first."""
        return sorted((int(name.rpartition(".")[2]), name) for name in self.records if name.startswith(prefixes))

    def _remove_from_older(self, task: int, keys: Iterable[str], prefix: str) -> None:
        """Delete the tensors that a task has replaced from the records of earlier tasks that have this prefix."""
        replaced = set(keys)
        for older, name in self._newer(prefix):
            if older < task:
                rest = {key: x for key, x in self.records.array_records[name].items() if key not in replaced}
                self.records[name] = ArrayRecord(rest)
                if prefix == _LEFT and not rest:  # an empty pending state still counts when it is accepted
                    del self.records[name]

    def begin(self, task: int) -> dict[str, Tensor]:
        """Record that a task begins, and return the tensors of its start that are newer than :meth:`current`."""
        newer: dict[str, Tensor] = {}
        for earlier, name in self._newer(PENDING, _LEFT):
            if earlier < task:
                newer |= unpack_tensors(self.records, name)
            else:  # the server has gone back to a checkpoint
                del self.records[name]
        if self._newer(PENDING):
            self.records[_BEGUN] = ConfigRecord({"task": task})
        else:
            self.records.pop(_BEGUN, None)
        return newer

    def reconcile(self, expected_changes: int) -> None:
        """Go back to the initial state if the current one is not the one that the server's state includes.

        Args:
            expected_changes: how many updates with a new state the server has used; -1 if this is unknown.
        """
        if expected_changes >= 0 and max(self.reset_at(), 0) + self.state_changes() != expected_changes:
            self.records.pop(CURRENT, None)
            self.records.pop(STATE_CHANGES, None)
            self.records[RESET] = ConfigRecord({"at": expected_changes})

    def reset_at(self) -> int:
        """Return the argument with which :meth:`reconcile` has last dropped the state; -1 if it never has."""
        return int(str(self.records[RESET]["at"])) if RESET in self.records else -1

    def state_changes(self) -> int:
        """Return how often the current state has changed."""
        return int(str(self.records[STATE_CHANGES]["count"])) if STATE_CHANGES in self.records else 0

    def current(self) -> dict[str, Tensor]:
        """Return the current state; empty before the server has used an update with a state."""
        return unpack_tensors(self.records, CURRENT) if CURRENT in self.records else {}

    def feedback_vectors(self) -> dict[str, Tensor]:
        """Return the newest feedback vectors of the compression, by tensor name."""
        _, name = max(self._newer(f"{FEEDBACK}."), default=(0, FEEDBACK))
        return unpack_tensors(self.records, name) if name in self.records else {}

    def put_feedback_vectors(self, task: int, vectors: dict[str, Tensor]) -> None:
        """Store the feedback vectors after a task, until :meth:`resolve` makes them final or deletes them."""
        if vectors:
            self.records[f"{FEEDBACK}.{task}"] = pack_tensors(vectors)

    def put_pending(self, task: int, state: dict[str, Tensor]) -> None:
        """Store the new state that a task has produced, until :meth:`resolve` makes it current or deletes it."""
        if state:
            self.records[f"{PENDING}{task}"] = pack_tensors(state)


@contextlib.contextmanager
def store_for(request: TaskRequest | EvaluationRequest, in_flower: RecordDict) -> Iterator[ClientStore]:
    """Context with the state of a task's client, which is saved at the end of the block.

    Flower forgets the records of a node when the node or the run's server is restarted. So a node that ``fedsim
    supernode`` has started keeps them in a file.

    Args:
        request: the task.
        in_flower: the attribute ``state`` of the Flower context, which other nodes use.

    Raises:
        FedsimError: if the file cannot be written.
    """
    folder = os.environ.get(STATE_VARIABLE)
    if not (folder and request.deployment):
        yield ClientStore(in_flower)
        return
    if not re.fullmatch(r"[0-9a-f]{32}", request.deployment):
        raise MessageError(f"'task.deployment' is {request.deployment[:40]!r}, expected 32 hexadecimal digits")
    path = Path(folder, f"node-{request.deployment}-{request.client}.safetensors")
    store = ClientStore(_read(path))
    yield store
    if store.records:
        _write(path, store.records)


def _read(path: Path) -> RecordDict:
    """Return the records in a file; none if it is missing or damaged, which :meth:`ClientStore.reconcile` detects."""
    records = RecordDict()
    try:
        with safetensors.safe_open(path, "pt") as file:
            for name, text in (file.metadata() or {}).items():
                content = json.loads(text)
                if isinstance(content, list):
                    records[name] = pack_tensors({key: file.get_tensor(f"{name}/{key}") for key in content})
                else:
                    records[name] = ConfigRecord(content)
    except FileNotFoundError:
        pass
    except (OSError, ValueError, safetensors.SafetensorError) as error:
        logger.warning("%s: cannot be read: %s", path, error_text(error))
        return RecordDict()
    return records


def _write(path: Path, records: RecordDict) -> None:
    """Write records atomically. The metadata have the plain values, or the names of the tensors, of each record."""
    metadata = {name: json.dumps(dict(record)) for name, record in records.config_records.items()}
    tensors: dict[str, Tensor] = {}
    for name, record in records.array_records.items():
        metadata[name] = json.dumps(list(record))
        tensors |= {f"{name}/{key}": tensor for key, tensor in unpack_tensors(records, name).items()}
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write(path, [safetensors.torch.save(tensors, metadata)], wait=True)
    except OSError as error:
        raise FedsimError(f"{STATE_VARIABLE}={path.parent}: cannot be written: {error.strerror}") from None
