"""The Markdown report of the benchmark on a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from experiments.benchmarks.gpu.jobs import RUNS, Sweep
from experiments.benchmarks.gpu.rows import OUTSIDE_TARGET, ROWS, Result
from experiments.benchmarks.tables import markdown

SPEED_HEADS = (
    "", "rival", "rival, ms / step", "fedsim, ms / step", "speed", "in single turns", "target", "steps / round",
    "fedsim, s / round", "outside the steps", "GPU memory, GB",
)  # fmt: skip
SWEEP_HEADS = ("", "--jobs", "wall s", "speed, wall", "steady rounds / s", "speed, steady", "models")


@dataclass
class GpuReport:
    """The results so far.

    Attributes:
        introduction: the machine and the data.
        results: by the name of the row.
        sweeps: by the name of the model; the first of each has ``--jobs 1``.
        gaps: a line for each row that was left out or has failed.
    """

    introduction: str
    results: dict[str, Result] = field(default_factory=dict)
    sweeps: dict[str, list[Sweep]] = field(default_factory=dict)
    gaps: list[str] = field(default_factory=list)

    def text(self) -> str:
        """Return the whole report."""
        paragraphs = ["# Benchmarks on a GPU", self.introduction]
        if self.results:
            cells = [line for name, result in self.results.items() for line in speed_cells(name, result)]
            logs = [f"- `{name}`: {result.log}" for name, result in self.results.items()]
            paragraphs += ["## Whole rounds, in turns with a rival", markdown(SPEED_HEADS, cells)]
            paragraphs += ["## How fedsim has trained, according to `run.log`", "\n".join(logs)]
        if self.sweeps:
            cells = [sweep_cells(what, each, sweeps[0]) for what, sweeps in self.sweeps.items() for each in sweeps]
            paragraphs += [f"## A sweep of {RUNS} equal runs on one GPU", markdown(SWEEP_HEADS, cells)]
        if self.gaps:
            paragraphs += ["## Not measured", "\n".join(f"- {line}" for line in self.gaps)]
        return "\n\n".join(paragraphs) + "\n"


def speed_cells(name: str, result: Result) -> list[list[str]]:
    """Return the cells below ``SPEED_HEADS`` for each rival of a row."""
    row, timings = ROWS[name], result.timings
    outside = ""
    if result.outside is not None:
        outside = f"{result.outside:.0%}, {_verdict(result.outside < OUTSIDE_TARGET)}"
    lines = []
    for rival in timings.rivals:
        speed, target = timings.seconds(rival) / timings.seconds(), ""
        if rival in row.targets:
            target = f"{row.targets[rival]:g}, {_verdict(speed >= row.targets[rival])}"
        speeds = [turn.seconds[rival] / turn.seconds["fedsim"] for turn in timings.turns]
        per_step = [f"{1000 * timings.seconds(side) / timings.steps:.3f}" for side in (rival, "fedsim")]
        comparison = [rival, *per_step, f"{speed:.2f}", f"{min(speeds):.2f} to {max(speeds):.2f}", target]
        per_round = [f"{timings.steps / timings.rounds:.0f}", f"{timings.seconds() / timings.rounds:.3f}"]
        lines.append([f"{name}: {row.what}", *comparison, *per_round, outside, f"{timings.peak_bytes / 1e9:.1f}"])
    return lines


def sweep_cells(what: str, sweep: Sweep, first: Sweep) -> list[str]:
    """Return the cells below ``SWEEP_HEADS`` for one sweep, relative to the ``first`` one of its model."""
    rate, steady_speed = "no overlap", ""
    if sweep.rounds_per_second:
        rate = f"{sweep.rounds_per_second:.2f}"
    if sweep.rounds_per_second and first.rounds_per_second:
        steady_speed = f"{sweep.rounds_per_second / first.rounds_per_second:.2f}"
    models = "equal" if len(sweep.hashes | first.hashes) == 1 else "differ"
    wall = [f"{sweep.seconds:.1f}", f"{first.seconds / sweep.seconds:.2f}"]
    return [what, str(sweep.jobs), *wall, rate, steady_speed, models]


def as_line(heads: Sequence[str], cells: Sequence[str]) -> str:
    """Return one row of a table as a line that can be read without the table."""
    return "; ".join([cells[0], *(f"{head}: {cell}" for head, cell in zip(heads[1:], cells[1:], strict=True) if cell)])


def _verdict(is_met: bool) -> str:
    return "met" if is_met else "missed"
