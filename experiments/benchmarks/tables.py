"""The report of a benchmark: Markdown tables with the measurements."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch

from experiments.benchmarks.contest import Measured
from experiments.benchmarks.targets import TARGETS
from experiments.benchmarks.workloads import METHODS, Workload


@dataclass
class Report:
    """The text of the report, and the results that are compared with targets.

    Attributes:
        sections: paragraphs of Markdown.
        results: measured values by the keys of :data:`experiments.benchmarks.targets.TARGETS`.
        machine: what the file names below each section as the machine of its measurements.
    """

    sections: list[str] = field(default_factory=list)
    results: dict[str, float] = field(default_factory=dict)
    machine: str = ""

    def add(self, *paragraphs: str) -> None:
        """Print paragraphs, and add them to the report."""
        for paragraph in paragraphs:
            print(paragraph, end="\n\n", flush=True)
        self.sections += paragraphs

    def write(self, path: Path | None) -> None:
        """Write the report to a file, unless ``path`` is None."""
        if path is not None:
            _write(path, self._with_machine())

    def update(self, path: Path) -> None:
        """Put the sections into the report in a file, which keeps its other sections and rows."""
        old = _sections(path.read_text())
        for key, paragraphs in list(self._with_machine().items())[1:]:
            if key in old and key.startswith(
                ("Speed per core", "People's own models", "Classes", "Channels", "Fine-tuning", "Targets")
            ):
                machines = _machines_of_rows(old[key]) | _machines_of_rows(paragraphs)
                paragraphs = [paragraphs[0], _merged(old[key][1], paragraphs[1]), *_notes(list(machines.values()))]
            old[key] = paragraphs
        _write(path, old)

    def _with_machine(self) -> dict[str, list[str]]:
        sections, notes = _sections("\n\n".join(self.sections)), _notes([self.machine] if self.machine else [])
        return {key: each if key in ("", "Targets") else each + notes for key, each in sections.items()}


def _write(path: Path, sections: Mapping[str, list[str]]) -> None:
    ordered = sorted(sections, key=lambda key: key == "Targets")
    path.write_text("\n\n".join(each for key in ordered for each in sections[key]) + "\n")


def _notes(machines: Sequence[str]) -> list[str]:
    """Return the paragraphs below a table whose rows were measured on these machines."""
    rows = {name: [str(row) for row, each in enumerate(machines, 1) if each == name] for name in machines}
    if len(rows) == 1:
        return [f"Machine: {machines[0]}."]
    lines = []
    for name, own in rows.items():
        noun = "rows" if len(own) > 1 else "row"
        lines.append(f"Machine of {noun} {', '.join(own)}: {name}.")
    return lines


def _machines_of_rows(section: Sequence[str]) -> dict[str, str]:
    """Return the machine of each row by its first cell, given a heading, a table and its :func:`_notes`."""
    names = [line.split("|")[1].strip() for line in section[1].splitlines()[2:]]
    notes = re.findall(r"^Machine(?: of rows? ([\d, ]+))?: (.*)\.$", "\n".join(section[2:]), flags=re.MULTILINE)
    return {
        name: machine
        for row, name in enumerate(names, 1)
        for rows, machine in notes
        if not rows or str(row) in rows.split(", ")
    }


def _sections(text: str) -> dict[str, list[str]]:
    """Return the paragraphs of a report by their heading up to its colon; the first ones have the key ``""``."""
    first, *others = (each.strip().split("\n\n") for each in re.split(r"^(?=## )", text, flags=re.MULTILINE))
    return {"": first} | {each[0].removeprefix("## ").partition(":")[0]: each for each in others}


def _merged(*tables: str) -> str:
    """Return a table with the rows and columns of some tables. Later cells replace earlier ones."""
    heads: dict[str, None] = {}
    rows: dict[str, dict[str, str]] = {}
    for table in tables:
        columns, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        heads |= dict.fromkeys(columns)
        for cells in lines:
            rows.setdefault(cells[0], {}).update(zip(columns, cells, strict=True))
    return markdown(list(heads), [[row.get(head, "") for head in heads] for row in rows.values()])


def markdown(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table, with the first column aligned left and the others right."""
    widths = [max(len(row[column]) for row in (heads, *rows)) for column in range(len(heads))]

    def line(cells: Sequence[str]) -> str:
        aligned = [cells[0].ljust(widths[0])]
        aligned += [cell.rjust(width) for cell, width in zip(cells[1:], widths[1:], strict=True)]
        return f"| {' | '.join(aligned)} |"

    rule = [":" + "-" * (widths[0] - 1), *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join([line(heads), line(rule), *map(line, rows)])


def contest_table(workload: Workload, measured: Mapping[str, Measured]) -> str:
    """Return a table with the costs of a round for each contestant. Speeds are relative to the first contestant."""
    rows = []
    for each in measured.values():
        seconds = [each.seconds_per_task("wall") * workload.cohort, each.seconds_per_task("cpu") * workload.cohort]
        rows.append(
            [
                each.name,
                *(f"{1000 * number:.1f}" for number in seconds),
                f"{each.speed('wall'):.2f}",
                f"{each.speed('cpu'):.2f}",
                f"{each.peak / 1e6:.0f}",
                f"{each.first_round:.1f}",
            ]
        )
    heads = ["", "wall ms / round", "CPU ms / round", "speed, wall", "speed, CPU", "memory MB", "start-up s"]
    return markdown(heads, rows)


def speed_table(rows: Sequence[tuple[Workload, float, Mapping[str, Measured]]], names: Sequence[str]) -> str:
    """Return a table with a row for each workload, and the speed per core of the contestants with these names.

    Args:
        rows: a workload, the largest difference between its contestants' weights, and their measurements.
        names: contestants other than the naive loop.
    """
    lines = [
        [
            f"{workload.name}: {METHODS[workload.method]}, {workload.model}, batch {workload.batch}",
            f"{difference:.0e}",
            f"{1000 * workload.cohort * measured['naive'].seconds_per_task('cpu'):.0f}",
            *(f"{measured[name].speed('cpu'):.2f}" if name in measured else "" for name in names),
        ]
        for workload, difference, measured in rows
    ]
    return markdown(["", "models agree to", "naive, CPU ms / round", *names], lines)


def describe(workload: Workload) -> str:
    """Return a description of a workload in one line."""
    return (
        f"{workload.name}: {workload.model}, {workload.clients:,} clients of {workload.samples} samples, cohort "
        f"{workload.cohort}, batch {workload.batch}, {workload.local_steps} local steps"
    )


def target_table(results: Mapping[str, float]) -> str:
    """Return a table with the targets that were measured, and how much of each was reached."""
    rows = []
    for target in TARGETS:
        if target.key in results:
            result = results[target.key]
            limit = "at most" if target.maximum else "at least"
            rows.append(
                [
                    target.what,
                    f"{limit} {target.value:,g} {target.unit}".strip(),
                    _short(result),
                    f"{target.share(result):.0%}",
                ]
            )
    return markdown(["", "target", "measured", "reached"], rows)


def workers_line(workload: Workload, one: Measured, two: Measured) -> str:
    """Return a sentence about the gain from a second Ray worker."""
    each = [f"{1000 * workload.cohort * measured.seconds_per_task('wall'):.1f}" for measured in (one, two)]
    return (
        f"Without other contestants, a round takes {each[0]} ms with one Ray worker and {each[1]} ms with two "
        f"(the median of each). Compared within each repeat, two are {two.speed('wall'):.2f} times as fast (the median "
        "of these ratios)."
    )


def schedule_table(rates: Mapping[tuple[str, int], Sequence[float]]) -> str:
    """Return a table with the client tasks per second of runs without training."""
    rows = [
        [method, f"{in_flight:,}", f"{cpu:,.0f}", f"{wall:,.0f}"] for (method, in_flight), (cpu, wall) in rates.items()
    ]
    return markdown(["", "in flight", "tasks / CPU s", "tasks / wall s"], rows)


def machine() -> str:
    """Return a description of this machine in one line."""
    cores = len(os.sched_getaffinity(0))
    load = os.getloadavg()[0]
    return (
        f"{processor()}, {instructions()}, {cores} cores, load before the start {load:.1f}; "
        f"Python {platform.python_version()}, torch {torch.__version__}"
    )


def instructions() -> str:
    """Return the vector instructions that the contestants use, such as ``AVX2`` or ``AVX512``."""
    # This process may have loaded torch before the limit was set for the contestants.
    return os.environ.get("ATEN_CPU_CAPABILITY", torch.backends.cpu.get_cpu_capability()).upper()


def processor() -> str:
    """Return the name of the processor."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        key, _, name = line.partition(":")
        if key.strip() == "model name":
            return name.strip()
    return platform.machine()


def _short(number: float) -> str:
    """Return a number as text, with two decimals below 1000 and three below 0.1."""
    return f"{number:,.0f}" if number >= 1000 else f"{number:.{2 if number >= 0.1 else 3}f}"
