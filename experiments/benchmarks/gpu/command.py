"""The command line of ``python -m experiments.benchmarks --device cuda``.

The exit status is 1 if a row fails. A missed target is only reported.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from experiments.benchmarks import tables
from experiments.benchmarks.gpu import jobs
from experiments.benchmarks.gpu.cases import Setting
from experiments.benchmarks.gpu.images import real_cifar, write_stand_in
from experiments.benchmarks.gpu.report import SPEED_HEADS, SWEEP_HEADS, GpuReport, as_line, speed_cells, sweep_cells
from experiments.benchmarks.gpu.rows import ROWS
from experiments.benchmarks.gpu.worker import MissingLibraryError, Worker
from fedsim.core.errors import ConfigError
from fedsim.core.tensors.gpu import available_device

TABLE = Path(__file__).parents[1] / "gpu_report.md"

SHORT_IMAGES_IN_FILE = 4


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m experiments.benchmarks --device cuda",
        description="Compare whole rounds of fedsim on a GPU with a plain loop of the same method.",
    )
    parser.add_argument("--device", default="cuda", help="cuda, or one GPU such as cuda:1")
    parser.add_argument(
        "--only", metavar="ROWS", default=",".join(ROWS),
        help=f"some of {', '.join(ROWS)} (all of these), and {' and '.join(jobs.PARTS)}, separated by commas",
    )  # fmt: skip
    parser.add_argument("--repeats", type=int, metavar="N", help="turns of each row (2 to 4), or rounds of a sweep")
    parser.add_argument("--short", action="store_true", help="tiny runs, to check that all rows work")
    parser.add_argument("--table", type=Path, metavar="FILE", help=f"for the report (of all rows: {TABLE.name})")
    parser.add_argument("--profile", type=Path, metavar="FILE", help="for profiles of fedsim's turns; slows them down")
    given = parser.parse_args(arguments)
    names = given.only.split(",")
    for name in names:
        if name not in (*ROWS, *jobs.PARTS):
            parser.error(f"--only {name}: must be some of {','.join([*ROWS, *jobs.PARTS])}")
    given.only = [name for name in (*ROWS, *jobs.PARTS) if name in names]
    if given.repeats is not None and given.repeats < 1:
        parser.error(f"--repeats {given.repeats}: must be a whole number >= 1")
    for option, file in (("--table", given.table), ("--profile", given.profile)):
        if file is not None and not file.absolute().parent.is_dir():
            parser.error(f"{option} {file}: its folder does not exist")
    is_complete = set(ROWS) <= set(names) and not given.short and given.profile is None
    if given.table is None and is_complete:
        given.table = TABLE
    return given


class Benchmark:
    """Measures the chosen parts. Each is printed, and written to the report, as soon as it is done."""

    def __init__(self, given: argparse.Namespace, folder: Path) -> None:
        self.given, self.worker, self.has_failed = given, Worker(), False
        images, data = _images(folder, given.short)
        self.setting = Setting(given.device, folder, images, given.short)
        self.report = GpuReport(f"{_machine(given.device)}. The study's rows have {data}.")
        if given.short:
            self.report.introduction += " The runs are tiny, so their times mean nothing."
        if given.profile is not None:
            self.report.introduction += " fedsim's times include a profiler."
            given.profile.write_text("")

    def run(self) -> None:
        """Measure all parts, also after one has failed."""
        print(self.report.introduction, flush=True)
        try:
            for name in self.given.only:
                began = time.monotonic()
                self._try(name)
                print(f"  {name} took {time.monotonic() - began:.0f} s", flush=True)
                if self.given.table is not None:
                    self.given.table.write_text(self.report.text())
        finally:
            self.worker.close()

    def _try(self, name: str) -> None:
        try:
            if name in ROWS:
                self._measure_row(name)
            else:
                self._measure_sweeps(jobs.PARTS[name])
        except MissingLibraryError as error:
            self._note_gap(f"`{name}` is left out, because {error} is not installed")
        except RuntimeError as error:
            self._note_gap(f"`{name}` has failed: {' '.join(str(error).split())}")
            self.has_failed = True

    def _measure_row(self, name: str) -> None:
        result = self.worker.measure(name, self.setting, self.given.repeats, self.given.profile is not None)
        self.report.results[name] = result
        for cells in speed_cells(name, result):
            print(as_line(SPEED_HEADS, cells))
        print(f"  {result.log}")
        for rival in ROWS[name].targets.keys() - result.timings.rivals:
            self._note_gap(f"`{name}` has no comparison with {rival}, which is not installed")
        if self.given.profile is not None:
            with self.given.profile.open("a") as file:
                file.write(f"# {name}: {result.timings.steps} steps\n{result.profile}")

    def _measure_sweeps(self, part: jobs.Part) -> None:
        self.worker.close()
        for count in jobs.JOBS:
            sweep = jobs.measure_sweep(part, count, self.setting, self.given.repeats)
            sweeps = self.report.sweeps.setdefault(part.what, [])
            sweeps.append(sweep)
            print(as_line(SWEEP_HEADS, sweep_cells(part.what, sweep, sweeps[0])), flush=True)

    def _note_gap(self, line: str) -> None:
        self.report.gaps.append(line)
        print(line)


def _images(folder: Path, short: bool) -> tuple[Path, str]:
    """Return the folder with the images for the study, and their description."""
    if short:
        return write_stand_in(folder / "images", SHORT_IMAGES_IN_FILE), "a few stand-in images"
    real = real_cifar()
    if real is not None:
        return real, "the images of CIFAR-10"
    return write_stand_in(folder / "images"), "stand-in images of CIFAR-10's number and size, made from Fashion-MNIST"


def _machine(device: str) -> str:
    if device == "cpu":
        return f"No GPU; {tables.machine()}"
    return f"{torch.cuda.get_device_name(device)}; {tables.machine()}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and report what the command line asks for, and return the exit status."""
    given = parse(arguments)
    try:
        available_device("--device", given.device)
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        benchmark = Benchmark(given, Path(folder))
        benchmark.run()
    print(f"\n{benchmark.report.text()}\nMeasured in {time.monotonic() - began:.0f} s.")
    return int(benchmark.has_failed)
