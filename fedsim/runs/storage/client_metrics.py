"""The table ``client_metrics``: the metrics of each client at each evaluation of ``client_eval_every``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.records.arrow import from_numpy
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.evaluating.personal_measure import Columns, with_personal_measure

if TYPE_CHECKING:
    import pyarrow as pa

    from fedsim.runs.storage.directory import RunDirectory

TABLE = "client_metrics"
PROGRESS = ("round", "time", "updates")

Rows = dict[str, NDArray[Any]]
"""Columns of equal length, by name."""


class ClientMetrics(Account):
    """Keeps the rows of the table, and writes the new ones to the run directory.

    Checkpoints contain all rows, and a resume writes the table again. Unlike those of ``events``, the rows of a
    deployment may change after they were written, and columns are added when the first personal model exists.
    """

    key, may_be_new = TABLE, True

    def __init__(self) -> None:
        self._blocks: dict[tuple[float, ...], Rows] = {}
        """The rows of each evaluation, by its values of ``PROGRESS``."""
        self._names: dict[str, None] = {}
        """The columns of all blocks, in their order."""
        self._unwritten: list[Rows] | None = None
        """The blocks that the disk lacks; None if the whole table must be written."""
        self._parts = 0

    @override
    def on_client_metrics(self, sim: AccountedRun, columns: Columns) -> None:
        self.put(sim, {"round": sim.round, "time": sim.now, "updates": sim.updates}, columns)

    def put(self, sim: AccountedRun, progress: Mapping[str, Any], columns: Columns) -> None:
        """Add or replace the rows of an evaluation; ``progress`` has the first columns of its row in ``metrics``."""
        keys = {name: np.broadcast_to(progress[name], sim.clients) for name in PROGRESS}
        keys["client"] = np.arange(sim.clients)
        block = keys | with_personal_measure(columns) | keys  # a user's metric may have any name
        if _key(block) in self._blocks or block.keys() - self._names.keys():
            self._unwritten = None  # pandas reads only the columns of the first part
        elif self._unwritten is not None:
            self._unwritten.append(block)
        self._blocks[_key(block)] = block
        self._names |= dict.fromkeys(block)

    def clear(self) -> None:
        """Delete all rows."""
        self._blocks, self._names, self._unwritten = {}, {}, None

    def table(self) -> pa.Table:
        """Return the table ``client_metrics``, one row per client and evaluation of ``client_eval_every``.

        - ``round``, ``time``, ``updates``: as in the row of this evaluation in ``metrics``
        - ``client``: its id in the run
        - ``loss``, ``accuracy``: metrics of the global model on its held-out test examples; NaN if it has none, or if
          its node has not replied
        - ``val_NAME``: the same on its validation examples
        - ``own_NAME``: the same for its personal model; NaN while it has none
        - ``personal_NAME``: the personal measure: ``own_NAME`` if it has a personal model, otherwise ``NAME``
        """
        return self._as_table(self._blocks.values())

    def write(self, directory: RunDirectory) -> None:
        """Write the rows that are not on the disk yet."""
        if self._unwritten is None:
            directory.delete_parts(TABLE)
            self._parts = 0
        blocks = list(self._blocks.values()) if self._unwritten is None else self._unwritten
        if blocks:
            directory.write_table(TABLE, self._as_table(blocks), self._parts, wait=True)
            self._parts += 1
        self._unwritten = []

    @override
    def snapshot(self) -> Rows:
        return self._joined(self._blocks.values())

    @override
    def restore(self, sim: AccountedRun, snapshot: Rows) -> None:
        self.clear()
        self._names = dict.fromkeys(snapshot)
        for first in range(0, len(snapshot.get("client", ())), sim.clients):
            block = {name: column[first : first + sim.clients] for name, column in snapshot.items()}
            self._blocks[_key(block)] = block

    def _joined(self, blocks: Iterable[Rows]) -> Rows:
        """Return the rows of some blocks with all columns of the table."""
        filled = [dict.fromkeys(self._names, np.full(len(each["client"]), np.nan)) | each for each in blocks]
        return {name: np.concatenate([each[name] for each in filled]) for name in self._names}

    def _as_table(self, blocks: Iterable[Rows]) -> pa.Table:
        import pyarrow as pa

        columns = self._joined(blocks)
        return pa.Table.from_arrays(list(map(from_numpy, columns.values())), list(columns))


def _key(block: Rows) -> tuple[float, ...]:
    return tuple(block[name].item(0) for name in PROGRESS)


def client_metrics_of(sim: AccountedRun) -> ClientMetrics | None:
    """Return the account of a run; None without ``client_eval_every``."""
    return next((each for each in sim.accounts.all if isinstance(each, ClientMetrics)), None)
