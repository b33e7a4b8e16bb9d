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

from experiments.benchmarks import (
    any_class,
    around_runs,
    augmented_steps,
    channels_last,
    clipped_steps,
    finetuning,
    finetuning_rows,
    full_size,
    image_folders,
    language_model,
    large_model,
    many_workers,
    paper_size,
    subnormals,
    tables,
    targets,
    training,
    tuned_comparison,
    whole_runs,
)
from experiments.benchmarks.contest import AVX2, Measured, contest, measure_in_turns, speed
from experiments.benchmarks.gpu import command as gpu_command
from experiments.benchmarks.own_models import ROWS, measure_own_models
from experiments.benchmarks.private_steps import measure_private_steps
from experiments.benchmarks.tables import Report
from experiments.benchmarks.whole_machine import measure_whole_machine
from experiments.benchmarks.workloads import ASYNCHRONOUS, IN_FLIGHT, WORKLOADS, Workload

PARTS = (
    *WORKLOADS,
    *ROWS,
    "private",
    "async",
    "workers",
    "schedule",
    "link",
    "million",
    "start",
    "study",
    "tuned",
    "machine",
    *any_class.ROWS,
    *channels_last.ROWS,
    "resnet",
    "methods",
    "clipped",
    "augmented",
    "subnormals",
    "full_size",
    "distilgpt2",
    *finetuning_rows.ROWS,
    "folders",
    "deployed",
)

LONG_ONLY = (
    "workers", "link", "machine", *any_class.ROWS, *channels_last.ROWS, "resnet", "methods", "distilgpt2", "folders",
    "clipped", "full_size", "study", "tuned", "W4", "resnet_bn", "resnet_7x7", "vgg", "subnormals", "augmented",
    "deployed", *finetuning_rows.ROWS,
)  # fmt: skip
"""Parts that the short form measures only if ``--only`` names them."""

EXAMPLES = """examples:
  python -m experiments.benchmarks                          over an hour;  fails below 60 % of a target speed
  python -m experiments.benchmarks --only W1a,W3 --repeats 9
  python -m experiments.benchmarks --only own_cnn,lstm --update experiments/benchmarks/report.md
  python -m experiments.benchmarks --only finetuning        all rows of pretrained models; needs the hub and --reviews
  python -m experiments.benchmarks --avx2 --repeats 3       as on a processor without AVX-512
  python -m experiments.benchmarks --short                  a minute; fails only if the models disagree
  python -m experiments.benchmarks --flwr-python /path/to/venv/bin/python
  python -m experiments.benchmarks --only deployed --baseline /path/to/release
  python -m experiments.benchmarks --device cuda            the benchmark for a GPU instead; it has its own --help
"""


@dataclass(frozen=True)
class Effort:
    """How much is measured.

    Attributes:
        repeats: repeats of each measurement, of which the report has the median.
        asynchronous_rounds: fewest rounds of FedBuff in a repeat.
        schedules: the measured runs without training.
        schedule_repeats: repeats of each of them.
        seconds: duration of each contestant's training in a repeat, and of each schedule; 0 for a single round.
        warm_up: share of the contestants' usual warm-up.
        million_rounds: rounds of the run with a million clients; the complete run has 50.
        ray: workloads that are also measured with Ray workers, and for which all contestants start new processes.
        ray_pools: their pools with Ray.
        torch: whether fedsim is also measured without the C kernel.
    """

    repeats: int
    asynchronous_rounds: int
    schedules: tuple[tuple[str, int], ...]
    schedule_repeats: int
    seconds: float
    warm_up: float
    million_rounds: int
    ray: tuple[str, ...]
    ray_pools: tuple[str, ...]
    torch: bool


FULL = Effort(
    repeats=7,
    asynchronous_rounds=20,
    schedules=whole_runs.SCHEDULES,
    schedule_repeats=3,
    seconds=0.8,
    warm_up=1.0,
    million_rounds=50,
    ray=("W1a", "W2a", "W2b", "W3"),
    ray_pools=("ray:1", "ray:2"),
    torch=True,
)
SHORT = Effort(
    repeats=1,
    asynchronous_rounds=5,
    schedules=(("fedbuff", 50),),
    schedule_repeats=1,
    seconds=0.0,
    warm_up=0.0,
    million_rounds=1,
    ray=("W1a",),
    ray_pools=("ray:2",),
    torch=False,
)


def measure_with_ray(
    report: Report, workload: Workload, effort: Effort, others: Mapping[str, str], folder: Path
) -> tuple[float, Mapping[str, Measured]]:
    """Measure new processes of all contestants on one workload, and add a table with their memory to the report.

    Returns:
        The largest difference between the weights of two contestants, and their measurements.
    """
    pools = ["inline", *(["torch"] if effort.torch else []), *effort.ray_pools]
    with contest(training.contestants_for(pools, others)) as contestants:
        difference = training.check_agreement(contestants, workload, folder)
        training.begin(contestants, workload, folder, effort.warm_up)
        measured = measure_in_turns(contestants, effort.repeats, effort.seconds)
        report.add(f"## {tables.describe(workload)}", tables.contest_table(workload, measured))
        if f"{workload.name} ray memory" in targets.KEYS:
            more = measured[training.NAMES["ray:2"]].peak - measured[training.NAMES["inline"]].peak
            report.results[f"{workload.name} ray memory"] = more / 1e9
        with_ray = [each for each in contestants if each.name in map(training.NAMES.get, effort.ray_pools)]
        if f"{workload.name} ray" in targets.KEYS and len(with_ray) == 2:
            # Two workers need both cores of a small machine, and every waiting Ray uses a few per cent of a core.
            for each in set(contestants) - set(with_ray):
                each.close()
            one, two = measure_in_turns(with_ray, effort.repeats, effort.seconds, memory=False).values()
            report.add(tables.workers_line(workload, one, two))
            report.results[f"{workload.name} ray"] = two.speed("wall")
    return difference, measured


def measure_workloads(
    report: Report, names: Sequence[str], effort: Effort, others: Mapping[str, str], folder: Path
) -> None:
    """Check the models of all contestants on some workloads, measure them, and add the results to the report."""
    found = {
        name: measure_with_ray(report, WORKLOADS[name], effort, others, folder) for name in names if name in effort.ray
    }
    with contest(training.contestants_for(["inline", *(["torch"] if effort.torch else [])], others)) as everyone:
        for name in (name for name in names if name not in found):
            contestants = training.able_to_train(WORKLOADS[name], everyone)
            difference = training.check_agreement(contestants, WORKLOADS[name], folder)
            training.begin(contestants, WORKLOADS[name], folder)
            found[name] = difference, measure_in_turns(contestants, effort.repeats, effort.seconds / 2, memory=False)
    rows = [(WORKLOADS[name], *found[name]) for name in names]
    report.add(
        "## Speed per core, relative to the naive loop of the same method",
        tables.speed_table(rows, [each.name for each in everyone[1:]]),
    )
    report.results |= {name: found[name][1][training.NAMES["inline"]].speed("cpu") for name in names}


def measure_asynchronous(report: Report, effort: Effort, folder: Path) -> None:
    """Measure FedBuff in comparison with FedAvg."""
    measured, group = training.run_asynchronous(
        folder, effort.repeats, effort.seconds, effort.asynchronous_rounds, effort.warm_up
    )
    report.add(f"## {tables.describe(ASYNCHRONOUS)}; for FedBuff log-normal speeds, {IN_FLIGHT} in flight")
    report.add(tables.contest_table(ASYNCHRONOUS, measured), f"FedBuff's mean training group: {group:.1f} tasks.")
    report.results["asynchronous"] = speed(
        measured["fedsim inline, fedbuff"].blocks, measured["fedsim inline"].blocks, "cpu"
    )


def measure_schedules(report: Report, effort: Effort, folder: Path) -> None:
    """Measure runs without training, in turns."""
    found: dict[tuple[str, int], list[tuple[float, float]]] = {each: [] for each in effort.schedules}
    for repeat in range(effort.schedule_repeats):
        for method, in_flight in effort.schedules:
            out = folder / f"{method}-{in_flight}-{repeat}"
            rates = whole_runs.in_new_process("schedule", method, in_flight, max(effort.seconds, 0.3), out)
            found[method, in_flight].append((rates["cpu"], rates["wall"]))
    medians = {key: [statistics.median(each) for each in zip(*rates, strict=True)] for key, rates in found.items()}
    report.add(f"## Schedule only: {whole_runs.CLIENTS:,} clients, without training", tables.schedule_table(medians))


def measure_link(report: Report) -> None:
    """Measure a round through a limited link of the server, and how its time grows with the number of devices."""
    few, many = (whole_runs.in_new_process("link", factor * whole_runs.CLIENTS) for factor in (1, 10))
    report.add(
        "## A shared link: one round, without training",
        f"{whole_runs.CLIENTS:,} devices take {few['cpu']:.2f} CPU seconds, and ten times as many {many['cpu']:.1f}. "
        f"The link slows down {few['delayed']:.0%} of the uploads.",
    )
    report.results |= {"link": few["cpu"], "link growth": many["cpu"] / few["cpu"]}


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
    parser.add_argument(
        "--only",
        metavar="PARTS",
        help=f"some of {','.join(PARTS)}, separated by commas (all); "
        "finetuning stands for all rows of pretrained models",
    )
    parser.add_argument(
        "--repeats", type=_positive, metavar="N", help="repeats of each measurement (7; with --short 1)"
    )
    parser.add_argument("--short", action="store_true", help="a minute; fails only if the models disagree")
    parser.add_argument("--avx2", action="store_true", help="limit torch and the C kernel to AVX2")
    parser.add_argument("--table", type=Path, metavar="FILE", help="also write the report to this file")
    parser.add_argument("--update", type=Path, metavar="FILE", help="put the results into this report; keep its others")
    parser.add_argument("--device", default="cpu", help="cuda or cuda:1 runs the benchmark for a GPU instead (cpu)")
    parser.add_argument(
        "--flwr-python", metavar="PATH", help="Python of an environment with flwr[simulation] and torch"
    )
    parser.add_argument("--pfl-python", metavar="PATH", help="Python of an environment with pfl and torch")
    parser.add_argument("--baseline", type=Path, metavar="DIR", help="for deployed: a folder with fedsim 0.14.0")
    parser.add_argument(
        "--reviews",
        type=Path,
        default=finetuning_rows.REVIEWS,
        metavar="DIR",
        help="for finetuning: the film reviews (%(default)s)",
    )
    given = parser.parse_args(arguments)
    if given.baseline is not None and not (given.baseline / "fedsim/conf").is_dir():
        parser.error(f"--baseline {given.baseline}: must have an installed fedsim, as from pip install --target")
    given.only = _chosen_parts(parser, given)
    for python in (given.flwr_python, given.pfl_python):
        if python is not None and not os.access(python, os.X_OK):
            parser.error(f"{python}: must be an executable Python")
    if given.table is not None and not given.table.absolute().parent.is_dir():
        parser.error(f"--table {given.table}: its folder does not exist")
    if given.update is not None and not given.update.is_file():
        parser.error(f"--update {given.update}: must be an existing report; --table writes a new one")
    if given.update is not None and given.short:
        parser.error("--update: takes results of the long form only")
    if not sys.platform.startswith("linux"):
        parser.error("needs Linux, to measure the time and memory of other processes")
    return given


def _chosen_parts(parser: argparse.ArgumentParser, given: argparse.Namespace) -> tuple[str, ...]:
    """Return the parts to measure. Without the film reviews, fine-tuning is left out, or rejected if it is named."""
    if given.only is None:
        parts = [part for part in PARTS if not (given.short and part in LONG_ONLY)]
    else:
        parts = given.only.replace("finetuning", ",".join(finetuning_rows.ROWS)).split(",")
    for part in parts:
        if part not in PARTS:
            parser.error(f"--only {part}: must be some of {','.join(PARTS)}, or finetuning")
    if (given.reviews / "train.csv").is_file() or finetuning_rows.ROWS.keys().isdisjoint(parts):
        return tuple(parts)
    text = f"--reviews {given.reviews}: has no train.csv; run python experiments/finetune/reviews.py {given.reviews}"
    if given.only is not None:
        parser.error(text)
    print(f"Fine-tuning is not measured. {text}", file=sys.stderr)
    return tuple(part for part in parts if part not in finetuning_rows.ROWS)


def _device_in(arguments: Sequence[str] | None) -> str:
    """Return the ``--device`` of the command line, which decides what the other options are."""
    parser = argparse.ArgumentParser(prog="python -m experiments.benchmarks", add_help=False)
    parser.add_argument("--device", default="cpu")
    return str(parser.parse_known_args(arguments)[0].device)


def _positive(text: str) -> int:
    """Return a whole number above 0 from the command line."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"{text}: must be a whole number >= 1")
    return number


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and report what the command line asks for, and return the exit status."""
    if _device_in(arguments) != "cpu":
        return gpu_command.main(arguments)
    given = parse(arguments)
    if given.avx2:
        os.environ.update(AVX2)  # all measurements are made in new processes
    effort = SHORT if given.short else FULL
    if given.repeats is not None:
        effort = replace(effort, repeats=given.repeats)
    others = {"flwr": given.flwr_python, "pfl": given.pfl_python}
    began, report = time.monotonic(), Report(machine=tables.machine())
    report.add("# Benchmarks")
    with tempfile.TemporaryDirectory() as folder:
        pythons = {name: path for name, path in others.items() if path}
        measure(report, given.only, effort, pythons, Path(folder), given.baseline, given.reviews)
    report.add("## Targets", tables.target_table(report.results))
    if given.update is not None:
        report.update(given.update)
    print(f"Measured on {report.machine}, in {time.monotonic() - began:.0f} s.")
    report.write(given.table)
    missed = [] if given.short else targets.missed(report.results)
    for line in missed:
        print(f"below {targets.GATE:.0%} of a target: {line}", file=sys.stderr)
    return 1 if missed else 0


def measure(
    report: Report,
    parts: Sequence[str],
    effort: Effort,
    others: Mapping[str, str],
    folder: Path,
    baseline: Path | None,
    reviews: Path,
) -> None:
    """Measure some of the ``PARTS``, in the order of the report."""
    if names := [name for name in WORKLOADS if name in parts]:
        measure_workloads(report, names, effort, others, folder)
    if names := [name for name in ROWS if name in parts]:
        measure_own_models(report, names, short=not effort.seconds)
    if "private" in parts:
        measure_private_steps(report, short=not effort.seconds)
    if "async" in parts:
        measure_asynchronous(report, effort, folder)
    if "workers" in parts:
        many_workers.measure_many_workers(report)
    if "schedule" in parts:
        measure_schedules(report, effort, folder)
    if "link" in parts:
        measure_link(report)
    if "million" in parts:
        measure_million(report, effort, folder)
    if "start" in parts:
        measure_start(report, effort, folder)
    if "study" in parts:
        around_runs.measure_study(report, effort.repeats, folder / "study")
    if "tuned" in parts:
        tuned_comparison.measure_tuned_comparison(report, folder / "tuned")
    if "machine" in parts:
        measure_whole_machine(report, effort.repeats, folder)
    if names := [name for name in any_class.ROWS if name in parts]:
        any_class.measure_any_class(report, names, effort.repeats, folder)
    if names := [name for name in channels_last.ROWS if name in parts]:
        channels_last.measure_channels_last(report, names, folder)
    if "resnet" in parts:
        large_model.measure_large_model(report)
    if "methods" in parts:
        paper_size.measure_methods(report)
    if "clipped" in parts:
        clipped_steps.measure_clipped_steps(report)
    if "augmented" in parts:
        augmented_steps.measure_augmented_steps(report)
    if "subnormals" in parts:
        subnormals.measure_subnormals(report)
    if "full_size" in parts:
        full_size.measure_full_size(report, folder / "full_size")
    if "distilgpt2" in parts:
        language_model.measure_language_model(report)
    if names := [name for name in finetuning_rows.ROWS if name in parts]:
        finetuning.measure_finetuning(report, names, reviews, short=not effort.seconds)
    if "folders" in parts:
        image_folders.measure_image_folders(report)
    if "deployed" in parts:
        from experiments.benchmarks import deployed_tasks  # imports Flower, which a machine with a GPU may lack

        deployed_tasks.measure_deployed_tasks(report, effort.repeats, baseline, folder / "deployed")


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"  # speeds are per core; only the parts in wall time lift this
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # raises SystemExit, so that the contestants are stopped
    try:
        sys.exit(main())
    except RuntimeError as error:
        sys.exit(str(error))
