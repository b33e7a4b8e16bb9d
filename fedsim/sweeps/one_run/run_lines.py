"""What a sweep prints about its complete runs, with any launcher: a line for each, and their methods' hints."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from rich.cells import set_cell_size

from fedsim.core.errors import FedsimError, one_line
from fedsim.core.messages.repeats import without_numbers
from fedsim.core.messages.terminal import terminal_width, wrap
from fedsim.core.records.log import PERSONAL
from fedsim.runs import Run, print_warning
from fedsim.runs.monitoring.progress import MINIMUM_NAME_WIDTH, shorten
from fedsim.runs.results import _megabytes, format_seconds, main_metric, read_mapping
from fedsim.runs.within_sites import far_lower_within_sites

METRIC_WIDTH = 18


@dataclass
class RunLines:
    """Describes runs: in aligned rows if the command has a terminal of this ``width``, and otherwise in sentences."""

    width: int | None = field(default_factory=terminal_width)
    name_width: int = 0
    """The length of the longest name; 0 if the launcher does not know the names in advance."""

    def expect(self, names: Iterable[str]) -> None:
        """Make room for the names of some runs."""
        self.name_width = max([self.name_width, *map(len, names)])

    def line(self, run: Run) -> str:
        """Return the line of a run. In a row, the last columns make way for a long name and for remarks."""
        if self.width is None or run.path is None:
            return run.describe()
        summary, metric = run.summary, main_metric(run.summary["metrics"])
        room = min(self.name_width or self.width // 3, max(MINIMUM_NAME_WIDTH, self.width - METRIC_WIDTH - 2))
        cells = [
            set_cell_size(shorten(one_line(run.path.name), room), room),
            (_metric_text(run, metric) if metric else "").ljust(METRIC_WIDTH),
            f"round {summary['round']:<4}",
            f"{format_seconds(summary['time']):>8} virtual",
            _megabytes(summary["down_bytes"] + summary["up_bytes"]).rjust(9),
        ]
        remarks = list(_remarks(run, str(metric)))
        while len(cells) > 2 and len("  ".join(cells + remarks)) > self.width:
            cells.pop()
        return wrap("  ".join(cells + remarks).rstrip(), self.width)


def _metric_text(run: Run, metric: str) -> str:
    value = run.summary["metrics"][metric]
    return f"{metric} not finite" if value is None else f"{metric} {value:#.4g}"


def _remarks(run: Run, metric: str) -> Iterator[str]:
    """Yield short forms of those parts of :meth:`Run.describe` without which the metric would mislead."""
    summary = run.summary
    for other in (f"{PERSONAL}{metric}", "entity_f1"):
        if other != metric and other in summary["metrics"]:
            yield _metric_text(run, other)
    if run.guarantee is not None:
        yield f"epsilon {run.guarantee.epsilon:.3g}" + (" (no full guarantee)" if run.guarantee.caveat else "")
    if (within := far_lower_within_sites(run, metric)) is not None:
        yield f"WITHIN SITES {within:.4g}"
    if summary.get("diverged"):
        yield "DIVERGED"
    elif summary.get("never_predicted"):
        yield "NEVER PREDICTS A CLASS"
    for outcome in ("rejected", "failed"):
        if count := summary["outcomes"].get(outcome):
            yield f"{count} {outcome.upper()}"


def print_hints(paths: Iterable[Path]) -> None:
    """Print the hints of the runs in some folders; of those that differ only in numbers, the first."""
    alike: dict[str, dict[str, str]] = {}
    for path in paths:
        with contextlib.suppress(FedsimError):  # a failed run has no summary
            if hint := read_mapping(path / "summary.json").get("hint"):
                alike.setdefault(without_numbers(str(hint)), {})[path.name] = hint
    for hints in alike.values():
        first, *others = hints
        more = f" and {len(others)} more" if others else ""
        print_warning(f"hint for {first}{more}: {hints[first]}")
