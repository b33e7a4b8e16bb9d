"""Counts the FLOPs of a problem's model, or the outputs of its operations, for each kind of pass over a batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedsim.core.randomness import seeded
from fedsim.problems.base import Problem
from fedsim.problems.flops.adapters import Adapters, add_adapters
from fedsim.problems.flops.lengths import FEW, Lengths, LengthSample, source
from fedsim.problems.flops.operations import Uncounted, counting
from fedsim.problems.flops.outputs import counting_outputs
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.modules import copy_module


class PassFlops(NamedTuple):
    """The FLOPs of a pass over ``n`` examples, ``per_batch + n * per_example + n * (n - 1) * per_pair``."""

    per_batch: float
    """Work that does not depend on the examples, such as weights that the model generates."""
    per_example: float
    """The mean over all examples."""
    per_pair: float = 0.0
    """Work that compares the examples of a batch, as in a contrastive loss."""

    def of(self, batches: float, examples: float, length: float = 1.0) -> float:
        """Return the FLOPs of equal batches with so many examples in all, which cost ``length`` times the mean."""
        pairs = examples * max(examples / batches - 1, 0) if batches else 0
        return batches * self.per_batch + examples * self.per_example * length + pairs * self.per_pair


class FlopCounter:
    """Counts the passes of a prepared problem's model. The problem and all random generators stay as they are.

    Args:
        problem: the problem.
        adapters: the low-rank adapters that are trained in place of the weights.
        like: a counter for another model on the same data, whose :attr:`lengths` are taken.

    Attributes:
        uncounted: names of the operations that the counts so far have left out, although they may be expensive.
    """

    _counting: Callable[[], Any] = staticmethod(counting)
    _sizes: Sequence[int] = (1, 2, 3)
    """The batch sizes that are counted."""

    def __init__(self, problem: Problem, adapters: Adapters | None = None, like: FlopCounter | None = None) -> None:
        self._problem, self._adapters, self._like = problem, adapters, like
        self.uncounted: set[str] = set()
        self._counts: dict[tuple[str, int, int], tuple[int, int]] = {}
        if isinstance(problem, Supervised) and getattr(gradients_of(problem).flat.call, "enters_training", False):
            self._sizes = (2, 3, 4)  # such a step keeps BatchNorm in training mode, where one example may fail

    def count(self, kind: str = "gradient") -> PassFlops:
        """Return the FLOPs of a kind of pass, as :class:`fedsim.Work` names them."""
        if not isinstance(self._problem, Supervised):
            return self._of_problem(kind)
        median = _through(partial(self._flops, kind, self._sample.median), self._sizes)
        return median._replace(per_example=float(round(median.per_example / self._fit[1])))

    @property
    def lengths(self) -> Lengths:
        """How the cost of an example depends on its length."""
        return self._fit[0] if isinstance(self._problem, Supervised) else Lengths()

    @cached_property
    def _sample(self) -> LengthSample:
        assert isinstance(self._problem, Supervised)
        return LengthSample(self._problem) if self._like is None else self._like._sample

    @cached_property
    def _fit(self) -> tuple[Lengths, float]:
        if self._like is not None:
            return self._like._fit
        per_batch = _through(partial(self._flops, "gradient", self._sample.median), self._sizes).per_batch
        fewest = self._sizes[0]
        return self._sample.fit(lambda row: (self._flops("gradient", row, fewest) - per_batch) / fewest)

    @cached_property
    def _module(self) -> nn.Module:
        assert isinstance(self._problem, Supervised)
        module = copy_module(self._problem.loaded_module(self._problem.initial()), share_frozen=True)
        if self._adapters is not None:
            add_adapters(module, *self._adapters)
        return module

    def _flops(self, kind: str, row: int, copies: int) -> int:
        """Return the FLOPs of a batch with copies of one example, which need no padding."""
        key = "gradient" if kind == "loss" else kind, row, copies
        if key not in self._counts:
            assert isinstance(self._problem, Supervised)
            with seeded(0):  # so that a model that skips random layers skips the same ones in each count
                examples = source(self._problem)[0].read(torch.tensor([row] * copies))
                batch = gradients_of(self._problem).flat.batch(*examples)
                frozen = self._frozen_for(key[0], batch)
                for each in frozen:
                    each.requires_grad_(False)
                self._module.zero_grad()  # adding to earlier gradients would have outputs
                uncounted = Uncounted(self._module.parameters())
                with uncounted if copies == 2 else nullcontext():  # it doubles the time of a count, so only once
                    self._counts[key] = both_passes(self._module, batch, self._counting)
                for each in frozen:
                    each.requires_grad_(True)
            self.uncounted |= uncounted.names(self._counts[key][0])
        return self._counts[key][kind == "loss"]

    def _frozen_for(self, kind: str, batch: Batch) -> list[Tensor]:
        """Return the trained parameters whose gradients a pass does not need; mark the inputs if it needs theirs."""
        trained = {name: each for name, each in self._module.named_parameters() if each.requires_grad}
        if kind == "input_gradient" and isinstance(batch.inputs, Tensor) and batch.inputs.is_floating_point():
            batch.inputs = batch.inputs.detach().requires_grad_()
            return list(trained.values())
        if kind in ("private_gradient", "shared_gradient") and (sharing := self._problem.sharing) is not None:
            private = set(sharing.private_parameters)
            return [each for name, each in trained.items() if (name in private) == (kind == "shared_gradient")]
        return []

    def _of_problem(self, kind: str) -> PassFlops:
        """Return the FLOPs of a pass in a problem without a module."""
        problem = self._problem
        if kind == "loss":
            with suppress(Exception):  # the problem has no such losses, or a user's method takes no batch
                if any(loss := self._of_method(problem.example_losses)):
                    return loss
            return PassFlops(*(each / 2 for each in self._of_problem("gradient")))  # as in a linear model
        return self._of_method(lambda x, client, batch: problem.gradient(x, client, batch, 0))

    def _of_method(self, method: Callable[[Tensor, int, Tensor], Tensor]) -> PassFlops:
        """Return the FLOPs of a function of the model, a client and a batch."""
        x, client = self._problem.initial(), int(self._problem.samples.argmax())

        def flops(examples: int) -> int:
            with seeded(0), Uncounted(()) as uncounted, self._counting() as counter:
                method(x.clone(), client, torch.arange(examples))
            self.uncounted |= uncounted.names(counter.get_total_flops())
            return int(counter.get_total_flops())

        most = min(int(self._problem.samples[client]), FEW)
        if most <= (fewest := self._sizes[0]) + 1:
            return PassFlops(0.0, flops(most) / most)
        return _through(flops, (fewest, (most + fewest) // 2, most))


class OutputCounter(FlopCounter):
    """Counts the numbers that the operations of a pass write, in place of its FLOPs."""

    _counting = staticmethod(counting_outputs)
    _sizes = (2, 3, 4)  # for one example, torch skips the sums over a batch


def both_passes(module: nn.Module, batch: Batch, counting: Callable[[], Any] = counting) -> tuple[int, int]:
    """Return the FLOPs of a forward and a backward pass together, and those of the forward pass."""
    for name in batch._norms:  # in training mode they fail on one example, and the pass would be counted twice
        module.get_submodule(name).training = False
    with counting() as counter, torch.enable_grad():
        loss = batch.loss(module)
        forward = counter.get_total_flops()
        if loss.requires_grad:
            of_inputs = isinstance(batch.inputs, Tensor) and batch.inputs.requires_grad  # then not of adapters
            torch.autograd.backward(loss, inputs=batch.inputs if of_inputs else None)
        return counter.get_total_flops(), forward


def _through(flops: Callable[[int], int], sizes: Sequence[int]) -> PassFlops:
    """Return the formula through the counts of three ascending batch sizes."""
    (fewest, middle, largest), counts = sizes, [flops(each) for each in sizes]
    first, second = (counts[1] - counts[0]) / (middle - fewest), (counts[2] - counts[1]) / (largest - middle)
    per_pair = (second - first) / (largest - fewest)
    per_example = first - per_pair * (middle + fewest - 1)
    found = PassFlops(counts[0] - fewest * (per_example + (fewest - 1) * per_pair), per_example, per_pair)
    return found if min(found) >= 0 else PassFlops(0.0, counts[2] / largest)  # the cost has another form
