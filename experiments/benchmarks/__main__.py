"""``python -m experiments.benchmarks``: measures the speed of fedsim and prints a report.

The exit status is 1 if two contestants train different models. The long form also exits with 1 if a speed is below 60 %
of its target. The short form does not, because it runs in CI, where other programs change the speeds.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from experiments.benchmarks import image_folders, language_model, large_model, tables, targets, training, whole_runs
from experiments.benchmarks.contest import speed
from experiments.benchmarks.gpu import measure_gpu
from experiments.benchmarks.tables import Report
from experiments.benchmarks.workloads import ASYNCHRONOUS, IN_FLIGHT, WORKLOADS

PARTS = (*WORKLOADS, "async", "schedule", "million", "start", "resnet", "distilgpt2", "folders")

LONG_ONLY = ("resnet", "distilgpt2", "folders")
"""Parts that the short form measures only if ``--only`` names them."""

EXAMPLES = """examples:
  python -m experiments.benchmarks                          twenty minutes; fails below 60 % of a target speed
  python -m experiments.benchmarks --only W1a,W3 --repeats 9
  python -m experiments.benchmarks --short                  two minutes; fails only if the models disagree
  python -m experiments.benchmarks --flwr-python /path/to/venv/bin/python
  python -m experiments.benchmarks --device cuda            the GPU workloads instead
"""


@dataclass(frozen=True)
class Effort:
    """How much is measured.

    Attributes:
        repeats: repeats of each measurement, of which the report has the median.
        asynchronous_repeats: repeats for FedBuff.
        asynchronous_rounds: fewest rounds of FedBuff in a repeat.
        schedule_repeats: repeats of each schedule without training.
        seconds: duration of each contestant's training in a repeat, and of each schedule.
        warm_up: share of the contestants' usual warm-up.
        million_rounds: rounds of the run with a million clients; the complete run has 50.
        ray: workloads that are also measured with Ray workers.
        torch: workloads that are also measured without the C kernel.
        workers_apart: whether the gain of a second Ray worker is measured again, without other contestants.
    """

    repeats: int
    asynchronous_repeats: int
    asynchronous_rounds: int
    schedule_repeats: int
    seconds: float
    warm_up: float
    million_rounds: int
    ray: tuple[str, ...]
    torch: tuple[str, ...]
    workers_apart: bool


FULL = Effort(
    repeats=7,
    asynchronous_repeats=5,
    asynchronous_rounds=20,
    schedule_repeats=3,
    seconds=2.0,
    warm_up=1.0,
    million_rounds=50,
    ray=tuple(WORKLOADS),
    torch=("W1a", "W1b", "W3"),
    workers_apart=True,
)
SHORT = Effort(
    repeats=2,
    asynchronous_repeats=2,
    asynchronous_rounds=10,
    schedule_repeats=1,
    seconds=0.3,
    warm_up=0.15,
    million_rounds=2,
    ray=("W1a",),
    torch=(),
    workers_apart=False,
)


def measure_workload(report: Report, name: str, effort: Effort, others: Mapping[str, str], folder: Path) -> None:
    """Measure all contestants on one workload, and add the results to the report."""
    workload = WORKLOADS[name]
    pools = [
        "inline",
        *(["torch"] if name in effort.torch else []),
        *(["ray:1", "ray:2"] if name in effort.ray else []),
    ]
    report.add(f"## {tables.describe(workload)}")
    worst = training.check_agreement(workload, folder, pools, others)
    report.add(f"After one round with full batches, all models agree to {worst:.0e}.")
    measured = training.run_contest(workload, folder, pools, others, effort.repeats, effort.seconds, effort.warm_up)
    report.add(tables.contest_table(workload, measured))
    report.results[name] = measured["fedsim inline"].speed("cpu")
    if f"{name} ray" in targets.KEYS and "ray:2" in pools:
        if effort.workers_apart:
            one, two = training.run_workers(workload, folder, effort.repeats, effort.seconds)
            report.add(tables.workers_line(workload, one, two))
        else:
            one = measured["fedsim Ray, 1 worker"]
            two = replace(measured["fedsim Ray, 2 workers"], reference=one.blocks)
        report.results[f"{name} ray"] = two.speed("wall")


def measure_asynchronous(report: Report, effort: Effort, folder: Path) -> None:
    """Measure FedBuff in comparison with FedAvg."""
    measured, group = training.run_asynchronous(
        folder, effort.asynchronous_repeats, effort.seconds, effort.asynchronous_rounds, effort.warm_up
    )
    report.add(f"## {tables.describe(ASYNCHRONOUS)}; for FedBuff log-normal speeds, {IN_FLIGHT} in flight")
    report.add(tables.contest_table(ASYNCHRONOUS, measured), f"FedBuff's mean training group: {group:.1f} tasks.")
    report.results["asynchronous"] = speed(
        measured["fedsim inline, fedbuff"].blocks, measured["fedsim inline"].blocks, "cpu"
    )


def measure_schedules(report: Report, effort: Effort, folder: Path) -> None:
    """Measure runs without training, in turns."""
    found: dict[tuple[str, int], list[tuple[float, float, float]]] = {each: [] for each in whole_runs.SCHEDULES}
    for repeat in range(effort.schedule_repeats):
        for method, in_flight in whole_runs.SCHEDULES:
            out = folder / f"{method}-{in_flight}-{repeat}"
            rates = whole_runs.in_new_process("schedule", method, in_flight, effort.seconds, out)
            found[method, in_flight].append((rates["cpu"], rates["wall"], rates["cpu"] / rates["bare"]))
    medians = {key: [statistics.median(each) for each in zip(*rates, strict=True)] for key, rates in found.items()}
    report.add(f"## Schedule only: {whole_runs.CLIENTS:,} clients, without training", tables.schedule_table(medians))
    for (method, in_flight), (cpu, _, share) in medians.items():
        report.results[f"{method} {in_flight}"] = cpu
        if f"{method} {in_flight} bare" in targets.KEYS:
            report.results[f"{method} {in_flight} bare"] = share


def measure_million(report: Report, effort: Effort, folder: Path) -> None:
    """Measure the memory and speed of a run with a million clients."""
    numbers = whole_runs.in_new_process("million", effort.million_rounds, folder / "million")
    gigabytes = numbers["bytes"] / 1e9
    report.add(
        f"## A million clients: {effort.million_rounds} rounds of `fedsim run experiment=million`",
        f"Peak memory {gigabytes:.2f} GB, {numbers['tasks']:,.0f} tasks per second.",
    )
    report.results["million"] = gigabytes


def measure_start(report: Report, effort: Effort, folder: Path) -> None:
    """Measure how long the command for a run of one round takes."""
    seconds = whole_runs.start_up(folder, effort.repeats)
    report.add(
        "## Start-up", f"`fedsim run rounds=1` on the embedded data takes {seconds:.1f} s from command to prompt."
    )
    report.results["start"] = seconds


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m experiments.benchmarks",
        description="Compare the speed of fedsim with a hand-written PyTorch loop on the same data.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", metavar="PARTS", help=f"some of {','.join(PARTS)}, separated by commas (all)")
    parser.add_argument(
        "--repeats", type=_positive, metavar="N", help="repeats of each measurement (7; with --short 2)"
    )
    parser.add_argument("--short", action="store_true", help="two minutes; fails only if the models disagree")
    parser.add_argument("--table", type=Path, metavar="FILE", help="also write the report to this file")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="cuda measures the GPU workloads")
    parser.add_argument(
        "--flwr-python", metavar="PATH", help="Python of an environment with flwr[simulation] and torch"
    )
    parser.add_argument("--pfl-python", metavar="PATH", help="Python of an environment with pfl and torch")
    given = parser.parse_args(arguments)
    usual = tuple(part for part in PARTS if not (given.short and part in LONG_ONLY))
    given.only = usual if given.only is None else tuple(given.only.split(","))
    for part in given.only:
        if part not in PARTS:
            parser.error(f"--only {part}: must be some of {','.join(PARTS)}")
    for python in (given.flwr_python, given.pfl_python):
        if python is not None and not os.access(python, os.X_OK):
            parser.error(f"{python}: must be an executable Python")
    if given.table is not None and not given.table.absolute().parent.is_dir():
        parser.error(f"--table {given.table}: its folder does not exist")
    if not sys.platform.startswith("linux"):
        parser.error("needs Linux, to measure the time and memory of other processes")
    return given


def _positive(text: str) -> int:
    """Return a whole number above 0 from the command line."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"{text}: must be a whole number >= 1")
    return number


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and report what the command line asks for, and return the exit status."""
    given = parse(arguments)
    if given.device == "cuda":
        return measure_gpu(given.repeats or FULL.repeats, FULL.seconds, given.table)
    effort = SHORT if given.short else FULL
    if given.repeats is not None:
        effort = replace(effort, repeats=given.repeats)
    others = {"flwr": given.flwr_python, "pfl": given.pfl_python}
    began, report = time.monotonic(), Report()
    report.add(f"# Benchmarks\n\n{tables.machine()}; medians of {effort.repeats} interleaved repeats.")
    with tempfile.TemporaryDirectory() as folder:
        measure(report, given.only, effort, {name: path for name, path in others.items() if path}, Path(folder))
    report.add("## Targets", tables.target_table(report.results))
    report.add(f"The whole benchmark took {time.monotonic() - began:.0f} s.")
    report.write(given.table)
    missed = [] if given.short else targets.missed(report.results)
    for line in missed:
        print(f"below {targets.GATE:.0%} of a target: {line}", file=sys.stderr)
    return 1 if missed else 0


def measure(report: Report, parts: Sequence[str], effort: Effort, others: Mapping[str, str], folder: Path) -> None:
    """Measure some of the ``PARTS``, in the order of the report."""
    for name in WORKLOADS:
        if name in parts:
            measure_workload(report, name, effort, others, folder)
    if "async" in parts:
        measure_asynchronous(report, effort, folder)
    if "schedule" in parts:
        measure_schedules(report, effort, folder)
    if "million" in parts:
        measure_million(report, effort, folder)
    if "start" in parts:
        measure_start(report, effort, folder)
    if "resnet" in parts:
        large_model.measure_large_model(report)
    if "distilgpt2" in parts:
        language_model.measure_language_model(report)
    if "folders" in parts:
        image_folders.measure_image_folders(report)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # raises SystemExit, so that the contestants are stopped
    try:
        sys.exit(main())
    except RuntimeError as error:
        sys.exit(str(error))
