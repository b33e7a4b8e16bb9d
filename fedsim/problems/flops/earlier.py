"""The count of release 0.3, which its stopped runs need for clients with smaller low-rank adapters."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch

from fedsim.core.randomness import Randomness, seeded
from fedsim.data.batches import tensors_in
from fedsim.data.examples import Examples
from fedsim.problems.flops.adapters import Adapters, add_adapters
from fedsim.problems.flops.counter import both_passes
from fedsim.problems.flops.lengths import FEW, MEASURED
from fedsim.problems.flops.operations import FORMULAS_OF_0_3, counting
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.supervised import Supervised
from fedsim.problems.torch_modules.modules import copy_module


def flops_of_0_3(problem: Supervised, adapters: Adapters) -> float:
    """Return the FLOPs of the gradient of one example."""
    with seeded(0):
        module = copy_module(problem.loaded_module(problem.initial()), share_frozen=True)
        add_adapters(module, *adapters)
        count = partial(both_passes, module, counting=partial(counting, FORMULAS_OF_0_3))
        return float(round(sum(weight * count(batch)[0] for weight, batch in _mean_example(problem))))


def _mean_example(problem: Supervised) -> list[tuple[float, Batch]]:
    """Return single examples with weights: one, or if lengths differ the two that are nearest to the mean length."""
    first = problem.batch_of(int(problem.samples.argmax()), torch.zeros(1, dtype=torch.int64), 0)
    if not isinstance(examples := problem.train_x, Examples) or problem.redefines(Supervised, "examples"):
        return [(1.0, first)]
    rows = Randomness(0)("flops").choice(len(examples), min(len(examples), MEASURED))
    by_size, sizes = {}, []
    for row in rows.tolist():
        inputs, targets = examples.read(torch.tensor([row]))
        sizes.append(sum(each.numel() for each in tensors_in(inputs)))
        by_size[sizes[-1]] = replace(first, inputs=inputs, targets=targets)
        if len(sizes) == FEW and len(by_size) == 1:
            break
    mean = sum(sizes) / len(sizes)
    low, high = max(each for each in sizes if each <= mean), min(each for each in sizes if each >= mean)
    if low == high:
        return [(1.0, by_size[low])]
    return [((high - mean) / (high - low), by_size[low]), ((mean - low) / (high - low), by_size[high])]
