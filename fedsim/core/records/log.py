"""The tables of a run: their columns, their rows during the run (:class:`Log`), and their parquet files.

A new column of ``events`` goes last in ``EVENT_COLUMNS``, into ``LATER_COLUMNS``, which keeps hashes and old runs, and
into ``LiveTask.row``. A new metric of a problem or a strategy gets a line below ``METRIC_COLUMNS``.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterable, Mapping
from itertools import chain, zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.disk.files import open_plain, write_draft
from fedsim.core.errors import FedsimError, error_text
from fedsim.core.process import total_memory
from fedsim.core.records.arrow import from_numpy, from_values, to_numpy
from fedsim.core.records.costs import EXAMPLE_GRADIENTS

if TYPE_CHECKING:
    import pyarrow as pa


PART_NAME = "part-{:06d}.parquet"
"""Names of part files. A table on disk is a folder of such files."""
PART = re.compile(r"part-(\d{6,})\.parquet")

EVENT_COLUMNS = {
    "task": "int64",
    "client": "int64",
    "job": "string",
    "tag": "string",
    "dispatched": "float64",
    "started": "float64",
    "computed": "float64",
    "upload_started": "float64",
    "arrived": "float64",
    "version": "int64",
    "applied_version": "int64",
    "staleness": "int64",
    "steps": "int64",
    "samples": "int64",
    "down_bytes": "int64",
    "up_bytes": "int64",
    "group": "int64",
    "outcome": "string",
    "down_seconds": "float64",
    "train_seconds": "float64",
    "up_seconds": "float64",
}
"""Columns of ``events``, one row per task.

Times are virtual seconds. They are missing for steps that the task did not reach.

- ``task``: the id of the task
- ``client``: the id of its client
- ``job``: the name of its local rule
- ``tag``: a text that the strategy has given to the task
- ``dispatched``: the strategy dispatched the task
- ``started``: the download was complete, and the local training started
- ``computed``: the training was complete
- ``upload_started``: the upload started
- ``arrived``: the update arrived at the server
- ``version``: the model's version when the task started
- ``applied_version``: the version that the update was applied to; missing if it was not applied
- ``staleness``: the difference of these two versions
- ``steps``: local steps of the task
- ``samples``: examples that these steps process
- ``down_bytes``: bytes sent to the client
- ``up_bytes``: bytes sent by the client
- ``group``: the number of tasks that were trained together; depends on the machine
- ``outcome``: how the task ended, see ``docs/reference/files.md``
- ``down_seconds``, ``train_seconds``, ``up_seconds``: how long the client downloaded, trained and uploaded, without
  pauses, and also if the task was lost; a deployment has 0 for a task whose update did not arrive

One float64 column follows for each name that the strategy gives to :meth:`fedsim.Federation.record`.
"""

LINK_COLUMNS = {
    "src": "int64",
    "dst": "int64",
    "sent": "float64",
    "arrived": "float64",
    "bytes": "int64",
    "tag": "string",
}
"""Columns of ``links``, one row per message that a strategy sends directly, and per message of a gossip step.

- ``src``: the id of the client that sends, -1 for the server, or -2, -3, ... for the edge servers
- ``dst``: the id of the receiver
- ``sent``: when the message was sent, in virtual seconds
- ``arrived``: when it arrived; missing if it was not received
- ``bytes``: its size
- ``tag``: a text that the strategy has given to the message

If clients are selected by their losses, the models and losses that are sent for this purpose are messages with the tag
``loss``. Downloads and uploads of tasks are in ``events``.
"""

METRIC_COLUMNS = {
    "version": "int64",
    "round": "int64",
    "time": "float64",
    "updates": "int64",
    "samples": "int64",
    "up_bytes": "int64",
    "down_bytes": "int64",
    EXAMPLE_GRADIENTS: "float64",
}
"""First columns of ``metrics``, one row per evaluation: the progress of the run up to the evaluation.

- ``version``: how many models the server has published
- ``round``: rounds so far
- ``time``: virtual seconds since the start
- ``updates``: how many updates have arrived
- ``samples``: how many examples were processed for them
- ``up_bytes``: bytes sent up
- ``down_bytes``: bytes sent down
- ``example_gradients``: the computation of all clients, in gradients of one example, also that of running and lost
  tasks. A forward pass counts a third, and a narrower model its share of the FLOPs. The column is missing for Flower
  apps, and for runs that were begun before fedsim 0.15.0

One float64 column per metric follows. Strategies may add others, see :meth:`fedsim.Strategy.metrics`.

- ``joules``: the energy that all clients have used so far, with ``costs=energy``
- ``backhaul_bytes``: with edge servers, the bytes between them and the server, both ways. ``up_bytes`` and
  ``down_bytes`` are those on the links of clients
- ``loss``, ``accuracy``: on the test set, as are the other metrics of the problem (``problem.metrics``). With private
  layers there is no shared model, and they equal ``personal_loss`` and ``personal_accuracy``
- ``distance``: squared distance from the optimum, if the problem has a known one
- ``val_NAME``: a metric on the validation examples
- ``client_NAME``: its mean over the held-out examples of the clients (``client_eval_every``)
- ``own_client_NAME``: the same with the personal model of each client that has one
- ``personal_NAME``: its mean over the clients, each with its own model, or else the shared one, on its test examples
- ``personal_val_NAME``: the same on their validation examples
- ``nodes_NAME``: its mean over the models of the peers; other :meth:`views <fedsim.Strategy.views>` have their prefixes
- ``NAME_std``, ``NAME_worst``: with a mean over clients or peers, the deviation and the mean of the worst tenth
- ``consensus``: mean squared distance of the peers' models from their mean
- ``train_loss``: mean loss of the mini-batches in the tasks whose updates have arrived since the row before; each task
  counts equally. Only for models that learn from examples, and not with privacy, whose guarantee would not cover it
- ``epsilon``: the privacy spent so far, with ``privacy``
"""

PERSONAL = "personal_"
"""The prefix of the personal measure in ``metrics`` and ``clients``."""

Row = tuple[Any, ...]
"""The values of a row in the order of the columns; None for a missing value."""

LATER_COLUMNS = ("down_seconds", "train_seconds", "up_seconds")
"""Columns of ``events`` that runs before fedsim 0.3.0 lack."""

NOT_HASHED = ("group", *LATER_COLUMNS)
"""Columns that no hash covers: ``group`` depends on the machine, and the others would change the hashes of old runs."""

BLOCK = 1024
"""Number of rows per block of a log. A block fits into the processor's cache while it is converted to columns."""

BLOCKS_MOVED = 64
"""Number of blocks that are moved to disk together: 20 MB of events."""


class Log:
    """A table of numbered rows that may be filled in any order.

    A row is *open* if it is not filled, but a later row is. Rows are stored in blocks of ``BLOCK`` rows. A block is
    first a list of tuples, with None for each row that is not filled. Full blocks are converted to arrow columns. These
    take less than half the memory, and are hashed and written faster.

    Args:
        columns: type of each column by name: ``int64``, ``float64`` or ``string``. If a column is added later, earlier
            rows have no value in it.
    """

    def __init__(self, columns: Mapping[str, str]) -> None:
        self.columns = dict(columns)
        self._blocks: list[list[Row | None] | pa.RecordBatch] = []
        self._unfilled: list[int] = []
        """Number of rows in each block that are not filled."""
        self._count = 0
        """Number of rows, up to the last one that was filled."""
        self._before_open = 0
        """The last result of :meth:`count_before_open`, from which the next call continues."""
        self._on_disk = 0
        """Number of blocks at the beginning that are on disk, see :meth:`move_to_disk`."""

    def __len__(self) -> int:
        return self._count

    def add_columns(self, names: Iterable[str]) -> None:
        """Add a column of floats for each name that is new."""
        for name in names:
            self.columns.setdefault(name, "float64")

    def append(self, row: Row) -> None:
        """Add a row at the end."""
        self.put(self._count, row)

    def put(self, index: int, row: Row) -> None:
        """Fill row ``index``. Earlier rows may still be open."""
        block, position = divmod(index, BLOCK)
        if index >= self._count:
            self._count = index + 1
            while len(self._blocks) <= block:
                self._blocks.append([None] * BLOCK)
                self._unfilled.append(BLOCK)
        self._blocks[block][position] = row
        self._unfilled[block] = unfilled = self._unfilled[block] - 1
        if not unfilled:
            self._blocks[block] = self._batch(self._blocks[block])

    def pop(self) -> None:
        """Remove the last row."""
        self._count -= 1
        self._before_open = min(self._before_open, self._count)
        number, position = divmod(self._count, BLOCK)
        block = self._blocks[number]
        rows: list[Row | None] = block if isinstance(block, list) else [*_rows(block)]
        rows[position] = None
        self._blocks[number] = rows
        self._unfilled[number] += 1

    def count_before_open(self) -> int:
        """Return the number of rows before the first open one; without open rows, the number of all rows."""
        while self._before_open < self._count:
            block, position = divmod(self._before_open, BLOCK)
            if not self._unfilled[block]:
                self._before_open = (block + 1) * BLOCK
            elif self._blocks[block][position] is not None:
                self._before_open += 1
            else:
                break
        return min(self._before_open, self._count)

    def rows(self, first: int = 0) -> list[Row | None]:
        """Return all rows from ``first`` on; None for an open row."""
        rows: list[Row | None] = []
        for block in self._blocks[first // BLOCK :]:
            rows.extend(block if isinstance(block, list) else _rows(block))
        return rows[first % BLOCK : first % BLOCK + self._count - first]

    def load(self, tables: Iterable[pa.Table], rows: Iterable[Row | None] = ()) -> None:
        """Replace the content by the rows of ``tables``, followed by ``rows``, in which None is an open row."""
        self._blocks, self._unfilled, self._count, self._before_open, self._on_disk = [], [], 0, 0, 0
        filled = (row for table in tables for batch in table.to_batches(BLOCK) for row in _rows(batch))
        for index, row in enumerate(chain(filled, rows)):
            if row is not None:
                self.put(index, row)

    def table(self, first: int = 0, last: int | None = None) -> pa.Table:
        """Return the rows from ``first`` to ``last - 1``, without open rows; by default all rows."""
        import pyarrow as pa

        last = self._count if last is None else last
        batches, schema = [], self._schema()
        for number in range(first // BLOCK, -(-last // BLOCK)):
            block, start = self._blocks[number], number * BLOCK
            begin, end = max(first - start, 0), min(last - start, BLOCK)  # rows of this block
            if isinstance(block, list):
                batches.append(self._batch(block[begin:end]))
            else:
                batches.append(_with_all_columns(block.slice(begin, end - begin), schema))
        return pa.Table.from_batches(batches, schema)

    def sha256(self) -> str:
        """Return a hash of all values, column by column, without the columns in ``NOT_HASHED``."""
        import pyarrow.compute as pc

        total, table = hashlib.sha256(), self.table()
        for name, kind in self.columns.items():
            if name in NOT_HASHED:
                continue
            column = table.column(name)
            total.update(f"{name}:{kind}:{len(table)}\n".encode())
            if kind == "string":
                for number, chunk in enumerate(column.chunks):
                    separator = b"\n" if number else b""
                    total.update(separator + _lines(chunk))
            else:
                total.update(to_numpy(pc.is_null(column)).tobytes())
                filled = pc.fill_null(column, from_values([0], column.type)[0])
                total.update(to_numpy(filled).astype(f"<{kind[0]}8", copy=False).tobytes())
        return total.hexdigest()

    def move_to_disk(self, run_file: Path) -> None:
        """Move full blocks from memory to a file, if there are at least ``BLOCKS_MOVED`` of them.

        The file is mapped into memory, and its name is deleted at once. The system then deletes its content when the
        process ends. If the disk is full, the blocks stay in memory.

        Args:
            run_file: any file of the run; the new file is created in the same folder.
        """
        import pyarrow as pa

        last = self._on_disk
        while last < len(self._blocks) and not self._unfilled[last]:
            last += 1
        if last - self._on_disk < BLOCKS_MOVED:
            return
        schema, content = self._schema(), pa.BufferOutputStream()
        with pa.ipc.new_file(content, schema) as file:
            for batch in self._blocks[self._on_disk : last]:
                file.write_batch(_with_all_columns(batch, schema))
        with contextlib.suppress(OSError):
            draft = write_draft(run_file, [content.getvalue()])
            try:
                stored = pa.ipc.open_file(pa.memory_map(str(draft)))
            finally:
                draft.unlink()
            self._blocks[self._on_disk : last] = [stored.get_batch(each) for each in range(last - self._on_disk)]
            self._on_disk = last

    def _batch(self, rows: Iterable[Row | None]) -> pa.RecordBatch:
        """Convert rows to arrow columns, without open rows."""
        import pyarrow as pa

        filled = list(filter(None, rows))
        columns = list(zip_longest(*filled))  # rows may be too short, because columns may be added later
        columns += [(None,) * len(filled)] * (len(self.columns) - len(columns))
        schema = self._schema()
        arrays = [from_values(column, field.type) for column, field in zip(columns, schema, strict=True)]
        return pa.RecordBatch.from_arrays(arrays, schema=schema)

    def _schema(self) -> pa.Schema:
        import pyarrow as pa

        types = {"int64": pa.int64(), "float64": pa.float64(), "string": pa.string()}
        return pa.schema([(name, types[kind]) for name, kind in self.columns.items()])


def _with_all_columns(batch: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """Return a block with all columns of ``schema``; columns that the block lacks have missing values."""
    import pyarrow as pa

    if batch.num_columns == len(schema):
        return batch
    later = [pa.nulls(len(batch), field.type) for field in list(schema)[batch.num_columns :]]
    return pa.RecordBatch.from_arrays([*batch.columns, *later], schema=schema)


def _lines(texts: pa.Array) -> bytes:
    """Join texts with line ends; a missing text becomes ``None``."""
    import pyarrow as pa
    import pyarrow.compute as pc

    missing, separator = from_values(["None", "\n"], pa.string())
    whole = pa.ListArray.from_arrays(from_numpy(np.array([0, len(texts)], np.int32)), pc.fill_null(texts, missing))
    joined: bytes = pc.binary_join(whole, separator)[0].as_buffer().to_pybytes()
    return joined


def _rows(batch: pa.RecordBatch) -> list[Row]:
    return list(zip(*(column.to_pylist() for column in batch.columns), strict=True))


# ---- parquet files -------------------------------------------------------------------------------------


def parquet_bytes(table: pa.Table) -> pa.Buffer:
    """Return the content of a parquet file for a table, with a checksum of every page."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    # Times and task ids rarely repeat. Dictionary encoding would save no space, and double the time.
    repeating = [field.name for field in table.schema if not pa.types.is_floating(field.type) and field.name != "task"]
    file = pa.BufferOutputStream()
    pq.write_table(table, file, use_dictionary=repeating, write_page_checksum=True)
    return file.getvalue()


def read_part(path: Path) -> pa.Table:
    """Return the rows of one parquet file, without its metadata.

    Raises:
        FedsimError: if the file cannot be read, is damaged, or does not fit into memory.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        with open_plain(path) as plain, pq.ParquetFile(plain, page_checksum_verification=True) as file:
            # The size of the file is no measure, because repeated values take no space in it.
            size = 8 * file.metadata.num_rows * file.metadata.num_columns
            if size > total_memory():
                raise FedsimError(f"{path}: holds {file.metadata.num_rows:,} rows, more than fit into memory")
            return file.read().replace_schema_metadata()
    except (OSError, ValueError, pa.ArrowException) as error:
        raise FedsimError(f"{path}: is damaged ({error_text(error)})") from None


def read_table(path: Path) -> pa.Table:
    """Return the rows of a table, which is a folder of part files or a single file.

    Raises:
        FedsimError: if there is no part, or a part cannot be read.
    """
    import pyarrow as pa

    parts = [path]
    if path.is_dir():
        parts = sorted(each for each in path.glob("part-*.parquet") if PART.fullmatch(each.name))
    if not parts:
        raise FedsimError(f"{path}: has no rows")
    try:
        return pa.concat_tables([read_part(each) for each in parts], promote_options="default")
    except pa.ArrowException as error:
        raise FedsimError(f"{path}: its parts have different columns ({error_text(error)})") from None
