"""Trackers, which send metrics to a service such as TensorBoard during a run, without any effect on its results."""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml
from typing_extensions import override

from fedsim.core.checks import check_path
from fedsim.core.disk.files import open_plain, write, write_new
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.records.log import METRIC_COLUMNS

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

    from fedsim.simulation.engine import Simulation

_RECEIVED_FILE = "checkpoint/tracked"
"""The file in a run directory with the class of the tracker and the number of rows that it has stored for certain."""

_OWNER_FILE = ".fedsim-board"
"""The file in a subfolder of :class:`TensorBoard` with the path of the run whose metrics are there."""


class Tracker:
    """Receives the metrics of a run during the run. This base class ignores the metrics.

    If a method raises an exception, the exception is shown on the terminal, and the run continues without the tracker.
    """

    def check(self, folder: Path | None) -> None:
        """Check that the tracker can be used, for example that its package is installed. Called before the run starts.

        Args:
            folder: the run directory; None if its name is not known yet, or if no files are written.

        Raises:
            ConfigError: if the tracker cannot be used; the message names ``tracker``.
        """

    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> bool | None:
        """Start tracking. Called when the run starts or is resumed.

        Args:
            folder: the run directory; None if no files are written.
            config: the settings of the run in plain values.
            first_round: the first round whose metrics will be sent, 0 for a new run. If the run was resumed, the
                tracker may have received metrics of this and later rounds before. After a kill, it gets all rounds
                since its last call of :meth:`end` again, because it may have lost what it had buffered.

        Returns:
            True to receive all rounds regardless of ``first_round``, because the service has none of them.
        """

    def evaluated(self, row: Mapping[str, float]) -> None:
        """Receive a new row of the table ``metrics``. Called after each evaluation.

        Args:
            row: ``round``, ``time`` (s), ``updates``, bytes, and the metrics. The last row of a run may be received
                twice, the second time with more metrics.
        """

    def end(self, summary: Mapping[str, Any] | None) -> None:
        """Finish tracking.

        Args:
            summary: totals of the run, as in ``summary.json``; None if the run was stopped or failed.
        """


class TrackerObserver:
    """Calls the methods of a tracker during a simulation."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self._sent = 0
        """Number of rows of ``metrics`` that the tracker has received."""
        self._last_row: Any = None
        """The last of these rows."""
        self._failed = False
        self._sim: Simulation
        self._file: Path | None = None

    def begin(self, sim: Simulation, folder: Path | None, config: Mapping[str, Any]) -> None:
        """Start tracking a new run, or a run that was restored from a checkpoint."""
        self._sim = sim
        log = sim.evaluation.log
        if folder is not None and type(self.tracker) is not Tracker:
            self._file = folder / _RECEIVED_FILE
        self._sent = min(len(log), self._read_received())
        column = list(log.columns).index("round")
        rounds = [row[column] for row in log.rows() if row is not None]  # for mypy: no row of this table is None
        del rounds[self._sent :]
        if self._call(lambda: self.tracker.begin(folder, config, max(rounds, default=-1) + 1)) is True:
            self._sent = 0
        self._write_received()

    def on_instant(self, sim: Simulation) -> None:
        """Send new rows of ``metrics``. Called after each instant of virtual time."""
        log = sim.evaluation.log
        if len(log) == self._sent or self._failed:
            return
        for row in log.rows(self._sent):
            self._last_row = row
            values = {name: value for name, value in zip(log.columns, row or (), strict=False) if value is not None}
            self._call(lambda values=values: self.tracker.evaluated(values))  # type: ignore[misc]
        self._sent = len(log)

    def end(self, sim: Simulation, summary: Mapping[str, Any] | None) -> None:
        """Send the last rows and the summary."""
        log = sim.evaluation.log
        # The evaluation at the end of a run may replace the last row by a row with more metrics. Then send it again.
        if self._last_row is not None and len(log) == self._sent and log.rows(self._sent - 1)[0] != self._last_row:
            self._sent -= 1
        self.on_instant(sim)
        self._call(lambda: self.tracker.end(summary))
        if not self._failed:
            self._write_received()

    def _read_received(self) -> int:
        """Return how many rows the tracker had when it last ended in order."""
        if self._file is not None:
            with contextlib.suppress(OSError, ValueError), open_plain(self._file) as file:
                name, count = file.read(1000).decode().split()
                return max(int(count), 0) if name == type(self.tracker).__name__ else 0
        return 0

    def _write_received(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):  # a complete run has no folder of checkpoints
                write(self._file, [f"{type(self.tracker).__name__} {self._sent}".encode()])

    def _call(self, method: Callable[[], object]) -> object:
        if self._failed:
            return None
        try:
            return method()
        except Exception as error:  # a full disk, a server or a bug in the tracker must not end the run
            self._failed = True
            self._sim.announce(
                f"{type(self.tracker).__name__} receives no more metrics: {error_text(error)}", "tracker"
            )
            del self._sim.warnings["tracker"]  # checkpoints have these counts, and a resumed run must warn again
            return None


class TensorBoard(Tracker):
    """Writes all metrics for TensorBoard, which shows them over rounds (``step``) and virtual time (``relative``).

    Args:
        folder: folder in which each run gets a subfolder with its name; None for ``tensorboard`` in the run directory.
            If another run has this name, the subfolder's name includes the folders above the run directory.
    """

    def __init__(self, folder: str | None = None) -> None:
        self.folder = None if folder is None else check_path("folder", folder)
        self._writer: SummaryWriter | None = None

    @override
    def check(self, folder: Path | None) -> None:
        if find_spec("tensorboard") is None:
            raise ConfigError("tracker=tensorboard: needs an extra: pip install 'fedsim-ray[tensorboard]'")

    @override
    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> bool:
        from torch.utils.tensorboard import SummaryWriter

        if self.folder is None and folder is not None:
            target = folder / "tensorboard"
        else:
            target = self._subfolder(folder, is_continued=first_round > 0)
        if not any(target.glob("events.out.tfevents.*")):
            first_round = 0
        # TensorBoard reads files in the order of their names, which is that of their creation only to the second.
        if any(target.glob(f"events.out.tfevents.{int(time.time())}.*")):
            time.sleep(1 - time.time() % 1)
        self._writer = SummaryWriter(str(target), purge_step=first_round)  # hides rows that are sent again
        if not first_round:
            text = yaml.safe_dump(dict(config), sort_keys=False)
            self._writer.add_text("configuration", f"```\n{text}```", 0, walltime=0.0)
        return not first_round

    def _subfolder(self, run: Path | None, is_continued: bool) -> Path:
        """Return the first subfolder that is new or belongs to this run. TensorBoard shows each as one curve."""
        board = self.folder or Path("tensorboard")
        if run is None:
            owner, names = b"", ["run" if self.folder else "."]
        else:
            owner, above = os.fsencode(run.resolve()), run.resolve().parent.parts[1:]
            names = ["-".join((*above[len(above) - count :], run.name)) for count in range(len(above) + 1)]
        numbered = (f"{'run' if run is None else run.name}-{number}" for number in itertools.count(2))
        for name in itertools.chain(names, numbered):
            target = board / name
            target.mkdir(parents=True, exist_ok=True)
            if not any(target.glob("events.out.tfevents.*")):
                with contextlib.suppress(FileExistsError):  # runs of a sweep start at the same time
                    write_new(target / _OWNER_FILE, [owner])
                    break
            with contextlib.suppress(OSError), open_plain(target / _OWNER_FILE) as file:
                other = file.read(10_000)
                if owner and owner == other:
                    break
                if is_continued and other and not os.path.exists(other):  # the run directory was moved
                    write(target / _OWNER_FILE, [owner])
                    break
        return target

    @override
    def evaluated(self, row: Mapping[str, float]) -> None:
        assert self._writer is not None
        for name, value in row.items():
            tag = f"run/{name}" if name in METRIC_COLUMNS else name
            # If the wall time is the virtual time, TensorBoard shows virtual time as "relative".
            self._writer.add_scalar(tag, value, row["round"], walltime=row["time"])
        self._writer.flush()

    @override
    def end(self, summary: Mapping[str, Any] | None) -> None:
        if self._writer is not None:
            self._writer.close()
