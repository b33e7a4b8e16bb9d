"""Views of the training set of a prepared supervised problem: for local steps, evaluations and GPUs."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.data.batching.examples import Examples
from fedsim.problems.base import Problem
from fedsim.problems.evaluating.example_sets import ExampleSet, InMainMemory, SomeRows, example_set
from fedsim.problems.gradients.device_examples import DeviceExamples


def examples_of(problem: Any) -> ExampleSet:
    """Return the whole training set of a prepared problem, as clients train on it."""
    if problem._device_examples is not None and isinstance(problem.train_x, Tensor) and problem.train_x.is_cpu:
        return InMainMemory(problem.train_x, problem.train_y, problem._module_gradients.flat.values.device)
    return example_set(problem.train_x, problem.train_y, problem._relabelling)


def unchanged_examples(problem: Any) -> ExampleSet:
    """Return the training set for evaluations: without an attack, and with targets that are not rounded."""
    exact = None if isinstance(problem.train_x, Examples) else problem._exact_y  # lazy batches bring their targets
    inputs, targets = problem._before_attack or (problem.train_x, problem.train_y)
    return example_set(inputs, targets if exact is None else exact)


def examples_of_clients(problem: Any) -> SomeRows:
    """Return the examples on which the clients train. Those that several clients share count once."""
    return SomeRows(unchanged_examples(problem), torch.unique(problem.training_rows(np.arange(problem.clients))))


def client_batch(problem: Any, client: int, batch: Tensor) -> tuple[Any, Tensor]:
    """Return the inputs and targets at some positions among a client's training examples, without augmentation."""
    inputs, targets = problem._batch(client, batch)
    return inputs, targets


def device_examples(problem: Problem, device: torch.device) -> DeviceExamples:
    """Return the object that copies the training set of a problem to a device."""
    shared: DeviceExamples | None = getattr(problem, "_device_examples", None)
    return shared if shared is not None and shared.device == device else DeviceExamples(device)
