"""Times at a node what proximal terms, control variates and optimizers add to a step, for a later calibration."""

from __future__ import annotations

import time
from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import ConfigRecord, RecordDict
from typing_extensions import override

from fedsim.client import Context, Correction, LocalSGD
from fedsim.core.checks import LONGEST_SECONDS
from fedsim.devices.step_terms import STEP_TIMES, TERMS
from fedsim.flower.node.learner import Learner
from fedsim.local_rules import SAM, CorrectedSGD
from fedsim.optimizers import AdamW
from fedsim.training import TaskInput

BATCH_SIZE = 2
"""The terms take as long with any batch, and a short gradient hides them least. BatchNorm needs two examples."""

LONGEST_STEP, MOST_PARAMETERS = 0.25, 50_000_000
"""A model beyond one of these limits is not timed: it would delay the run, or need memory that its rule does not."""

REPEATS, ENOUGH_SECONDS = 3, 3.0
"""Each rule is timed this often, or twice if that has taken so long."""


@dataclass
class _Corrected(CorrectedSGD):
    """The steps of SCAFFOLD, without a server."""

    @override
    def begin(self, ctx: Context) -> None:
        self.minus, self.plus, self.total = (torch.zeros_like(ctx.start) for _ in range(3))

    @override
    def corrected_by(self, ctx: Context) -> Correction:
        return Correction(minus=self.minus, plus=self.plus, total=self.total)


def timed_rules() -> dict[str, LocalSGD]:
    """Return plain SGD, and a rule for each term."""
    return {
        "sgd": LocalSGD(batch_size=BATCH_SIZE),
        "prox": LocalSGD(batch_size=BATCH_SIZE, prox=0.01),
        "momentum": LocalSGD(batch_size=BATCH_SIZE, momentum=0.9),
        "correction": _Corrected(batch_size=BATCH_SIZE),
        "clip": LocalSGD(batch_size=BATCH_SIZE, clip=1.0),
        "sam": SAM(batch_size=BATCH_SIZE),
        "adam": LocalSGD(batch_size=BATCH_SIZE, optimizer=AdamW()),
    }


def time_terms(learner: Learner, client: int) -> dict[str, float]:
    """Return the seconds that each term adds to the gradients of a step, by its column, as far as it can be timed."""
    if not 0 < learner.problem.layout.size <= MOST_PARAMETERS:
        return {}
    rules, start = timed_rules(), learner.problem.initial()
    trainer = learner.new_trainer(rules)

    def seconds(job: str, steps: int) -> float:
        task = TaskInput(0, client, 0, job, start, {}, {}, lr=0.0, steps=steps)
        trainer.prepare_alone(task)
        began = time.perf_counter()
        (result,) = trainer.train([task])
        return time.perf_counter() - began if result.error is None else np.nan

    first = min(seconds("sgd", 1) for _ in range(2))  # the first step includes preparations
    if not first <= LONGEST_STEP:
        return {}
    # The difference between a long and a short task is free of the time that a task takes only once.
    more, repeats, began = int(np.clip(0.15 / max(first, 1e-9), 2, 6)), [], time.perf_counter()
    for repeat in range(REPEATS):
        repeats.append([[seconds(job, steps) for steps in (1, 1 + more)] for job in rules])
        if repeat and time.perf_counter() - began > ENOUGH_SECONDS:
            break
    short, long = np.min(repeats, axis=0).T
    step = dict(zip(rules, (long - short) / more, strict=True))
    extra = {TERMS[term]: step[term] - rules[term].gradients_per_step * step["sgd"] for term in TERMS}
    return {column: max(float(value), 0.0) for column, value in extra.items() if np.isfinite(value)}


def received_times(content: RecordDict) -> dict[str, float]:
    """Return the valid times in a node's description. The run does not depend on them, so others are left out."""
    record = content.config_records.get(STEP_TIMES, ConfigRecord())
    values = {column: record.get(column) for column in TERMS.values()}
    return {name: each for name, each in values.items() if isinstance(each, float) and 0 <= each <= LONGEST_SECONDS}
