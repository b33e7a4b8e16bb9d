"""The part of ``fedsim doctor`` that compares the C kernel with torch, in results and in speed."""

from __future__ import annotations

import contextlib
import platform
import re
import subprocess
import time
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core import __version__
from fedsim.core.errors import FedsimError, error_text
from fedsim.core.randomness import Randomness
from fedsim.data.images import Embedded
from fedsim.data.partitions import Iid
from fedsim.problems.classification import Classification
from fedsim.problems.models import LeNet, Mlp
from fedsim.runs.simulate import one_thread
from fedsim.training import TaskInput, Trainer
from fedsim.training.backend import trainer_for
from fedsim.training.native import instruction_sets

CLIENTS, STEPS, BATCH_SIZE = 4, 5, 20

SECONDS = 0.25
"""For how long each model is trained by each kernel. Only the text depends on it, never the choice of a kernel."""

TOLERANCE = 0.01
"""The largest difference between the updates, as a share of their norm. Rounding alone can switch a ReLU on or off."""


def compared_with_torch() -> str:
    """Train two models with both kernels, and return the differences and speeds as a block of text.

    Raises:
        FedsimError: with this block, if the updates differ by more than :data:`TOLERANCE`.
    """
    lines = [
        f"fedsim {__version__}, torch {torch.__version__}, Python {platform.python_version()}",
        f"{_processor()}, {platform.platform(terse=True)}, {platform.machine()}, kernel {instruction_sets()[0]}",
        f"steps per second on one core, with batches of {BATCH_SIZE} images",
        f"{'model':<8}{'C':>8}{'torch':>8}{'ratio':>8}{'difference':>12}",
    ]
    data, jobs, agree = Embedded().load(), {"train": LocalSGD(batch_size=BATCH_SIZE)}, True
    for name, model in (("MLP", Mlp()), ("LeNet", LeNet())):
        problem = Classification(data, model, Iid(), validation=0)
        problem.prepare(CLIENTS, Randomness(0))
        tasks = [TaskInput(i, i, 0, "train", problem.initial(), {}, {}, 0.01, STEPS) for i in range(CLIENTS)]
        with one_thread():
            (found, speed), (expected, torchs) = (
                _measured(trainer_for(problem, jobs, Randomness(0), kernel=each), tasks) for each in ("native", "torch")
            )
        difference = float((found - expected).norm() / expected.norm())
        agree &= difference <= TOLERANCE
        lines.append(f"{name:<8}{speed:>8.0f}{torchs:>8.0f}{speed / torchs:>8.1f}{difference:>12.0e}")
    block = "".join(f"\n    {line}" for line in lines)
    if not agree:
        raise FedsimError(
            f"the updates differ; use pool.kernel=torch, and paste this block into a bug report\n{block}\n"
        )
    return f"the updates agree; paste this block into a report about speed\n{block}\n"


def _measured(trainer: Trainer, tasks: list[TaskInput]) -> tuple[Tensor, float]:
    """Return the updates of tasks ``[n, d]``, and the steps per second in the fastest of some repetitions."""
    results = trainer.train(tasks)
    for each in results:
        if each.error is not None:
            raise FedsimError(error_text(each.error))
    updates = torch.stack([each.payload["delta"] for each in results])
    times = [time.perf_counter()]
    while times[-1] - times[0] < SECONDS:
        trainer.train(tasks)
        times.append(time.perf_counter())
    return updates, len(tasks) * STEPS / min(end - start for start, end in pairwise(times))


def _processor() -> str:
    """Return the name of the processor's model, which :func:`platform.processor` has on neither Linux nor macOS."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        if platform.system() == "Darwin":
            return subprocess.check_output(["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"], text=True).strip()
        text = Path("/proc/cpuinfo").read_text()
        for pattern in (r"^model name\s*: (.*)", r"^(CPU part\s*: .*)"):  # ARM has only a number
            if found := re.search(pattern, text, re.MULTILINE):
                return " ".join(found[1].split())
    return "unknown processor"
