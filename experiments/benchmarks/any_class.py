"""Wall time of people's own classes and of libraries' models on all cores, beside a hand-written loop.

Both are whole processes, see ``class_programs.py``. Other programs on the machine spoil this measurement.
"""

from __future__ import annotations

import statistics
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import torch

from experiments.benchmarks import class_programs
from experiments.benchmarks.class_programs import STEPS
from experiments.benchmarks.tables import Report, markdown
from experiments.benchmarks.whole_machine import seconds_of
from fedsim.core.randomness import Randomness

ROWS = {
    "wall_resnet20": ("ResNet-20 with BatchNorm and `+=`", 4),
    "wall_signals": ("Conv1d with GroupNorm and dropout", 25),
    "wall_lstm": ("LSTM", 15),
    "wall_timm_resnet18": ("timm's ResNet-18", 4),
    "wall_timm_vit": ("timm's ViT-Tiny with 6 blocks and 16 patches", 6),
    "wall_minilm": ("MiniLM with LoRA, `model=huggingface`", 3),
}
"""The description and the measured rounds of each row."""

REPEATS = 2
"""The largest number of repeats, each of which takes one to three minutes."""

AGREEMENT = 0.02
"""By which share of their change the models may differ after one round. A ReLU at its kink magnifies rounding."""


def write_plan(row: str, folder: Path) -> None:
    """Write the first weights of fedsim's latest run, and the examples and the seed of each of its steps."""
    run, batch = torch.load(folder / "fedsim.pt"), class_programs.sizes(row)[0]
    randomness, earlier, rounds = Randomness(0), Counter[int](), []
    for cohort in run["cohorts"]:
        rounds.append([])
        for client in cohort:
            order = torch.from_numpy(randomness("batches", client, earlier[client], 0).permutation(STEPS * batch))
            seeds = [randomness("gradient noise", client, earlier[client], 1 + at).torch_seed() for at in range(STEPS)]
            rounds[-1].append(list(zip(run["rows"][client][order].split(batch), seeds, strict=True)))
            earlier[client] += 1
    torch.save({"initial": run["initial"], "rounds": rounds}, folder / "plan.pt")


def both(row: str, rounds: int, folder: Path, *options: str) -> tuple[float, float]:
    """Run fedsim, then the loop, and return the seconds of the loop and of fedsim."""
    program, arguments = [sys.executable, "-P", class_programs.__file__], [row, str(rounds), str(folder), *options]
    ours = seconds_of([*program, "fedsim", *arguments])
    write_plan(row, folder)
    return seconds_of([*program, "loop", *arguments]), ours


def check_agreement(row: str, folder: Path, *options: str) -> float:
    """Return by which share of their change the weights, or the running statistics, differ after one round.

    Raises:
        RuntimeError: if this is above ``AGREEMENT``, or the test losses differ.
    """
    both(row, 1, folder, "--one-thread", *options)  # torch's threads would add in another order
    ours, loop = (torch.load(folder / f"{each}.pt") for each in ("fedsim", "loop"))
    names, shares = [name for name, each in ours["initial"].items() if each.is_floating_point()], []
    # Apart, because the statistics change far more.
    for kind in filter(None, ([name for name in names if ("running_" in name) is each] for each in (False, True))):
        models = ours["initial"], ours["model"], loop["model"]
        initial, trained, expected = (torch.cat([model[name].flatten() for name in kind]) for model in models)
        shares.append(float((trained - expected).norm() / (expected - initial).norm()))
    if not (all(each <= AGREEMENT for each in shares) and abs(ours["loss"] - loop["loss"]) <= 1e-3):
        losses = f"the test losses are {ours['loss']:.4f} and {loop['loss']:.4f}"
        raise RuntimeError(f"{row}: fedsim differs from the loop by {max(shares):.2g} of the change, and {losses}")
    return max(shares)


def measure_any_class(report: Report, names: Sequence[str], repeats: int, folder: Path) -> None:
    """Check and measure some of the ``ROWS``, and add them to the report."""
    lines = []
    for name in names:
        row, (description, rounds) = name.removeprefix("wall_"), ROWS[name]
        if row == "minilm":
            class_programs.save_minilm(folder / "minilm")
        difference = check_agreement(row, folder)
        times = [both(row, rounds, folder) for _ in range(min(repeats, REPEATS))]
        loop, ours = map(statistics.median, zip(*times, strict=True))
        cells = [f"{difference:.0e}", f"{loop:.1f}", f"{ours:.1f}", f"{loop / ours:.2f}"]
        lines.append([f"{description}, {rounds} rounds", *cells])
        report.results[name] = loop / ours
    report.add(
        "## Classes and pretrained models on all cores: wall time of a program, with start-up and evaluations",
        markdown(["", "difference, share of the change", "loop, s", "fedsim, s", "speed"], lines),
    )
