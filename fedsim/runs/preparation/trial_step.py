"""Counts the passes of a local rule before its first task, for strategies that need expected durations by then."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import torch

from fedsim.client import LocalSGD
from fedsim.client.passes import Passes
from fedsim.client.states import checked_initial_state
from fedsim.core.randomness import Randomness, seeded
from fedsim.problems import Problem
from fedsim.problems.architectures import trains_part
from fedsim.problems.uses.trainer_copies import problem_of_job
from fedsim.training import TaskInput
from fedsim.training.trainer import GroupTrainer
from fedsim.training.trials import TRIAL_RATE, copy_for_trial


def passes_in_trial_step(problem: Problem, rule: LocalSGD) -> Passes | None:
    """Return the passes of one step from the initial model, with zeros for the strategy's message; None if it fails."""
    rule = copy_for_trial(rule)
    rule._private = None  # the result of the step is discarded
    try:
        with seeded(0):
            if trains_part(rule):
                problem = problem_of_job(problem, rule)
                rule._narrowing = rule._architecture = None
                rule.prepare(problem)
            client, state = int(problem.samples.argmax()), checked_initial_state(rule, problem.layout)
            tasks = [TaskInput(0, client, 0, "train", problem.initial(), {}, state, lr=TRIAL_RATE, steps=1)]
            trainer = GroupTrainer(problem, {"train": rule}, Randomness(0))
            context = trainer._make_context(tasks, trainer._make_batches(tasks))
            context.message = defaultdict(partial(torch.zeros_like, context.start))
            context.run(rule)
    except Exception:  # for example a message of another shape; an error of the rule comes again in its first task
        return None
    return context.passes_of(0)
