"""Finds what a module's forward pass does to its weights, such as a max-norm constraint, without reading examples.

DP-SGD gives each example its own copy of the model, so such a change would be lost. One more pass, over an example of
zeros, makes it in the client's model. The result depends only on the weights, and therefore costs no privacy.
"""

from __future__ import annotations

from itertools import starmap

import numpy as np
import torch
from torch import Tensor

from fedsim.core.randomness import Randomness
from fedsim.core.tensors.gpu_errors import is_gpu_failure
from fedsim.core.vectors import same_values
from fedsim.data.batching.batches import map_tensors
from fedsim.problems import Problem
from fedsim.problems.evaluating.evaluator import has_only_known_layers
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import client_batch, gradients_of
from fedsim.problems.torch_modules.modules import global_hooks, has_gradient_hooks

_FIRST = torch.zeros(1, dtype=torch.int64)


def may_change_weights(problem: Problem) -> bool:
    """Return whether a problem's module runs code that may change its weights in training."""
    if not isinstance(problem, Supervised):
        return False
    module = gradients_of(problem).flat.module
    return not has_only_known_layers(module) or has_gradient_hooks(module) or bool(global_hooks())


def constrained(problem: Supervised, x: Tensor, client: int, seed: int) -> Tensor:
    """Return the weights ``[d]`` after a pass from ``x`` over zeros in the shape of one of a client's examples."""
    return _after_pass(problem, x, map_tensors(client_batch(problem, client, _FIRST), torch.zeros_like), seed)


def _after_pass(problem: Supervised, x: Tensor, batch: tuple[object, Tensor], seed: int) -> Tensor:
    x = x.detach().clone()
    try:
        gradients_of(problem).flat.gradient(x, *batch, seed)
    except Exception as error:  # a module may fail for zeros, such as a length of 0; the trial finds if this matters
        if is_gpu_failure(error):
            raise
    return x


def changed_by_examples(problem: Supervised) -> str | None:
    """Try a few examples, and return the name of a weight whose change in a pass depends on them; None if none does."""
    client, layout = int(problem.samples.argmax()), gradients_of(problem).flat.layout
    positions = np.unique(np.linspace(0, problem.samples[client] - 1, 8).astype(np.int64))
    singles = (client_batch(problem, client, each) for each in torch.from_numpy(positions).unsqueeze(1))
    batches = list(starmap(gradients_of(problem).for_trial, singles))
    zeros = map_tensors(batches[0], torch.zeros_like)
    signs = torch.from_numpy(Randomness(0)("trial weights").uniform(layout.size) - 0.5).sign().to(layout.dtype)
    initial = problem.initial() if problem.sharing is None else problem.sharing.whole(problem.initial())
    for distance in (0, 0.1, 100):  # a limit may only take effect when the weights have grown
        x = initial + distance * signs
        public = layout.split(_after_pass(problem, x, zeros, 0))
        for batch in batches:
            for name, values in layout.split(_after_pass(problem, x, batch, 0)).items():
                if not same_values(values, public[name]):
                    return name
    return None
