"""Wall time of one ``fedsim run`` on all cores, beside a hand-written loop with PyTorch's default threads.

Both are whole processes, from their imports to their exit. They train the same batches, and evaluate the test and
validation images after each round. Other programs on the machine spoil this measurement.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from experiments.benchmarks.tables import Report, markdown

ROUNDS = {"cnn": 25, "mlp": 100}
"""The measured rounds of each model."""

CHECKED_ROUNDS, AGREEMENT = 2, 1e-4
"""After these rounds, weights and test loss may differ by so much. Later a ReLU at its kink magnifies differences."""

BATCH, LR = 10, 0.01


def overrides(model: str, rounds: int) -> list[str]:
    """Return the settings of the command."""
    local = ["local.epochs=1", f"local.batch_size={BATCH}", f"local.lr={LR}"]
    return [f"model={model}", f"rounds={rounds}", "partition=iid", *local]


def write_plan(model: str, run_folder: Path, path: Path) -> None:
    """Write what the loop needs to repeat a run: its data, its first weights, and each task's examples in order."""
    import torch

    import fedsim
    from fedsim.configuration.assemble import Assembly
    from fedsim.configuration.command_line import compose_command
    from fedsim.core.randomness import Randomness

    assembly = Assembly(*compose_command(overrides(model, 1), ""))
    assembly.prepare()
    problem, earlier, rounds = assembly.problem, Counter[int](), []
    for _, clients in fedsim.load(run_folder).events.query("outcome == 'applied'").groupby("version").client:
        rounds.append([])
        for client in clients.tolist():
            rows = problem.rows(client)
            rounds[-1].append(rows[Randomness(0)("batches", client, earlier[client], 0).permutation(len(rows))])
            earlier[client] += 1
    evaluated = [(problem.test_x, problem.test_y), (problem.val_x, problem.val_y)]
    data = {"train": (problem.train_x, problem.train_y), "evaluated": evaluated}
    torch.save(data | {"initial": problem.initial(), "rounds": rounds, "batch": BATCH, "lr": LR}, path)


def both(model: str, rounds: int, folder: Path) -> tuple[float, float]:
    """Run fedsim in ``folder / "run"``, then the loop, and return the seconds of the loop and of fedsim."""
    run, plan = folder / "run", folder / f"{model}-{rounds}.pt"
    command = [str(Path(sys.executable).parent / "fedsim"), "run", *overrides(model, rounds)]
    ours = seconds_of([*command, f"out={run}", "overwrite=true"])
    if not plan.exists():
        write_plan(model, run, plan)
    loop = Path(__file__).with_name("whole_loop.py")
    return seconds_of([sys.executable, "-P", str(loop), model, str(plan), str(folder / "loop.pt")]), ours


def check_agreement(model: str, folder: Path) -> float:
    """Return the largest difference between the weights, or the test losses, of fedsim and the loop.

    Raises:
        RuntimeError: if it is above ``AGREEMENT``.
    """
    import torch

    import fedsim

    both(model, CHECKED_ROUNDS, folder)
    run, loop = fedsim.load(folder / "run"), torch.load(folder / "loop.pt")
    # By layer, and the weight before the bias, as in the loop's vector.
    names = sorted(run.model, key=lambda name: (int(name.partition(".")[0]), name.endswith("bias")))
    weights = torch.cat([run.model[name].flatten() for name in names])
    difference = max((weights - loop["model"]).abs().max().item(), abs(run.metrics.loss.iloc[-1] - loop["loss"]))
    if not difference <= AGREEMENT:
        raise RuntimeError(f"model={model}: fedsim run differs from the loop by {difference:.2g}")
    return float(difference)


def measure_whole_machine(report: Report, repeats: int, folder: Path) -> None:
    """Check and measure both models, and add them to the report."""
    rows = []
    for model, rounds in ROUNDS.items():
        difference = check_agreement(model, folder)
        loop, ours = map(statistics.median, zip(*(both(model, rounds, folder) for _ in range(repeats)), strict=True))
        cells = [f"{difference:.0e}", f"{loop:.1f}", f"{ours:.1f}", f"{loop / ours:.2f}"]
        rows.append([f"`fedsim run model={model}`, {rounds} rounds", *cells])
        report.results[f"machine {model}"] = loop / ours
    report.add(
        "## The whole machine: wall time of a command, with start-up and evaluations",
        markdown(["", "largest difference", "loop, s", "fedsim, s", "speed"], rows),
    )


def seconds_of(command: list[str]) -> float:
    """Return how long a command takes without a limit of its threads."""
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    began = time.perf_counter()
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr[-2000:]}")
    return time.perf_counter() - began
