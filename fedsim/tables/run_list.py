"""A list of runs that also has their tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, SupportsIndex, overload

from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.runs import Run
from fedsim.runs.cells import runs_html, runs_text

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.tables.frames import Frames


class RunList(list[Run]):
    """A list of runs with tidy data frames, returned by :func:`fedsim.sweep`, and by :func:`fedsim.load` for a folder.

    A table is read when it is first used. Each has these columns:

    - ``method``: the name in papers, such as ``FedBuff``, or in the study; ``strategy``: the name on the command line.
    - ``label``: the run's group in a report. The runs of a group differ only in ``seed`` and ``fold``, so average
      by it if a method has several settings. It is missing for a run that reports leave out, such as a copy.
    - ``seed``; ``scenario`` and ``fold`` if the runs have any; ``folder`` if they are in several.
    - each setting that varies or that a study has tuned, by its key. It is missing where it is null or has no effect.
      A list is a text such as ``[64, 32]``. The settings ``round``, ``updates``, ``bytes`` and ``joules`` are called
      ``setting.round`` and so on, because results have these names.
    - ``status``: ``complete``, ``unfinished``, ``failed``, ``paused`` or ``pruned``; ``run``: the run directory.
    """

    _kept: tuple[str, ...] = ()
    _labels: Mapping[Run, str | None] = {}
    _cached: Frames | None = None

    @property
    def _frames(self) -> Frames:
        from fedsim.tables.frames import Frames  # imports pandas and matplotlib

        if self._cached is None or self._cached.runs != tuple(self):  # the list may have been changed
            self._cached = Frames(self, self._kept, self._labels)
        return self._cached

    @property
    def table(self) -> pd.DataFrame:
        """One row per run: ``reference``, ``diverged``, and the results of ``index.csv``, such as ``final_loss``.

        ``late_NAME`` is the mean of the main metric over the last fifth of the run's budget, or over the
        ``late_share`` of its study. If the study or the run has a target, ``time_to_target`` has the seconds until it
        was reached, and infinity for a miss; ``computation_to_target`` has the gradients of one example.
        """
        return self._frames.table

    @property
    def metrics(self) -> pd.DataFrame:
        """One row per run and evaluation. For means over seeds, use :meth:`curves`."""
        return self._frames.joined("metrics")

    @property
    def events(self) -> pd.DataFrame:
        """One row per run and task."""
        return self._frames.joined("events")

    @property
    def clients(self) -> pd.DataFrame:
        """One row per run and client."""
        return self._frames.joined("clients")

    @property
    def client_metrics(self) -> pd.DataFrame:
        """One row per run, client and evaluation of ``client_eval_every``."""
        return self._frames.joined("client_metrics")

    def curves(
        self, x: str = "time", metric: str | None = None, points: int | Sequence[float] | None = None
    ) -> pd.DataFrame:
        """Return the metrics of the complete runs on a grid that all runs with one ``label`` share.

        A value holds until the next evaluation, as in figures with ``steps=True``. The grid has the evaluations of all
        these runs, up to the end of the shortest. Where one of them has no finite value, all are missing. A
        ``reference``, such as centralized training, has its final value at both ends of the other curves.

        Args:
            x: ``time`` (s), ``round`` (or ``rounds``), ``updates``, ``bytes`` (in both directions), or
                ``computation`` (gradients of one example).
            metric: a column of :attr:`metrics`; default: all.
            points: the largest number of points of a grid, 200 by default; or the positions of one grid for all runs.

        Raises:
            ConfigError: if there is no such ``x`` or ``metric``.
        """
        return self._frames.curves("round" if x == "rounds" else x, metric, points)

    def filter(self, settings: Mapping[str, Any] | None = None, /, **more: Any) -> RunList:
        """Return the runs with the given settings or columns of :attr:`table`. They keep all columns and labels.

        A list has several allowed values: ``runs.filter({"local.lr": [0.03, 0.1]}, strategy="fedbuff")``.

        Raises:
            ConfigError: if no run has a key or a value.
        """
        if not isinstance(settings, Mapping | None):
            raise ConfigError(f"{settings!r}: must be a mapping such as {{'local.lr': 0.1}}")
        other, columns = RunList(self._frames.matching({**(settings or {}), **more})), self._frames.columns
        labels = dict(zip(self, columns["label"], strict=True))
        other._kept, other._labels = tuple(columns), {run: labels[run] for run in other}
        return other

    def _with(self, runs: Iterable[Run]) -> RunList:
        other = RunList(runs)
        other._kept, other._labels = self._kept, self._labels
        return other

    @overload
    def __getitem__(self, index: SupportsIndex) -> Run: ...
    @overload
    def __getitem__(self, index: slice) -> RunList: ...
    def __getitem__(self, index: SupportsIndex | slice) -> Run | RunList:
        if isinstance(index, slice):
            return self._with(super().__getitem__(index))
        return super().__getitem__(index)

    def __add__(self, other: list[Any]) -> RunList:  # type: ignore[override]
        return self._with(super().__add__(other)) if isinstance(other, list) else NotImplemented

    @override
    def copy(self) -> RunList:
        return self._with(self)

    def __getstate__(self) -> dict[str, Any]:
        return {"_kept": self._kept, "_labels": self._labels}

    def _has_table(self) -> bool:
        return bool(self) and all(isinstance(each, Run) for each in self)

    def _repr_html_(self) -> str | None:
        return runs_html(self._frames.own_table) if self._has_table() else None

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        printer.text(runs_text(self._frames.own_table) if self._has_table() else repr(self))
