"""The inputs of local training, which a local rule gets as ``ctx``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client.steps import Correction, StepFormula, Stepper, StepTerms
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw
from fedsim.optimizers import LayerInputs
from fedsim.optimizers.base import ModelCopies


class TensorSpec(NamedTuple):
    """Shape and dtype of a tensor that will be sent. They must be known before the tensor is computed."""

    shape: tuple[int, ...]
    dtype: torch.dtype


ExampleChange = Callable[[Tensor, Callable[[Tensor], Tensor]], Tensor]
"""A function that returns changed examples ``[n, ...]``. Its arguments are the examples, and a function that returns
the gradient of the loss with respect to such examples."""

ExampleChoice = Callable[[int, int], NDArray[np.int64]]
"""A function that returns the examples for a client's next pass over its data, as ascending positions among the
client's examples. Its arguments are the client's row in the stack, and the local step with which the pass begins."""

ConvexBound = Callable[[Tensor], tuple[Tensor, Tensor, Tensor]]
"""A convex function of parameters ``[d]``, which returns its value, its gradient ``[d]`` and its Hessian ``[d, d]``."""


class Context(ABC):
    """The inputs of a group of ``n`` clients in training, and the operations that a local rule needs.

    Attributes:
        start: ``[n, d]``, the model each client downloaded.
        message: the tensors that the strategy sends beside the model, each ``[n, ...]``.
        state: the tensors that each client keeps between its tasks, each ``[n, ...]``. Assign to an entry to change it.
            The client keeps the change unless the task is lost or its update is rejected.
        lr: ``[n, 1]``, learning rates of this task.
        steps: ``[n]``, number of local steps of each client, largest first. A rule may lower it, see
            :attr:`LocalSGD.trains_at_dispatch`.
        step: number of the current local step, from 0; -1 before the first.
        running: number of clients that are still making steps; they are the first rows. Before the first step and after
            the last one, ``running`` is ``n``.
        clients: ``[n]``, client ids.
        samples: ``[n]``, training examples of each client.
        private: ``[d]``, True for parameters that are never sent to the server; None if all are sent.
    """

    start: Tensor
    message: dict[str, Tensor]
    state: dict[str, Tensor]
    lr: Tensor
    steps: NDArray[np.int64]
    step: int = -1
    running: int
    clients: NDArray[np.int64]
    samples: NDArray[np.int64]
    private: Tensor | None = None
    _model_copies: ModelCopies
    """Makes the parameters that a ``TorchOptimizer`` trains."""

    @cached_property
    def end(self) -> Tensor:
        """``[n, d]``: the parameters after the last step, if :meth:`LocalSGD.run` has made steps; else ``start``.

        A rule whose steps train other vectors than models, such as adapters, assigns the model in ``finish``.
        """
        return self.start

    @property
    def active(self) -> Tensor:
        """``[n, 1]``: True for clients that are still making steps."""
        return (torch.arange(len(self.clients), device=self.lr.device) < self.running).unsqueeze(1)

    @abstractmethod
    def batches(self) -> Iterator[Any]:
        """Yield the clients' mini-batches of each local step, for :meth:`grad`; updates ``step`` and ``running``."""

    @abstractmethod
    def grad(self, x: Tensor, batch: Any = None) -> Tensor:
        """Return the gradient of each client's mean loss at its row of ``x``, as a new tensor ``[n, d]``.

        Args:
            x: parameters, ``[n, d]``.
            batch: the mini-batches from :meth:`batches`. The gradient is zero for clients that have made all their
                steps. None takes all examples of each client.
        """

    def projected_grad(self, x: Tensor, batch: Any, project: Callable[[Tensor], Tensor]) -> Tensor:
        """Return ``project(grad(x, batch))``, for rules whose ``origin`` returns other numbers than the model's.

        With ``privacy=examples``, the projected gradients of examples are clipped and get the noise. ``project`` is
        linear, and then maps any number of gradients ``[k, d]`` of one client to ``[k, m]``.
        """
        return project(self.grad(x, batch))

    @abstractmethod
    def grad_of_part(self, x: Tensor, client: int, begin: int, end: int) -> Tensor:
        """Return the gradients ``[n, d]`` at ``x [n, d]`` over the examples ``begin`` to ``end - 1`` of any client.

        This is for methods whose clients hold copies of each other's examples. All clients with a copy get the same
        gradient, also if the model has random parts such as dropout.
        """

    def grad_at(self, x: Tensor, batch: Any, change: ExampleChange) -> Tensor:
        """Return the gradient ``[n, d]`` at ``x [n, d]`` over the examples of ``batch`` after ``change``.

        Raises:
            ConfigError: if the local rule does not set ``changes_examples``.
        """
        raise ConfigError("local: a rule that uses Context.grad_at() must set changes_examples = True")

    @abstractmethod
    def example_losses(self, x: Tensor) -> list[NDArray[np.float64]]:
        """Return the loss of each example of each client at its row of ``x [n, d]``, without dropout.

        Raises:
            ConfigError: if the problem has no loss for each example.
        """

    @abstractmethod
    def loss(self, x: Tensor, batch: Any = None) -> Tensor:
        """Return each client's mean loss at its row of ``x [n, d]``, without dropout, as float64 numbers ``[n, 1]``.

        This is for methods without gradients. Where time is given per step, it takes a third of that of :meth:`grad`.

        Args:
            x: parameters, ``[n, d]``.
            batch: the mini-batches from :meth:`batches`. The loss is zero for clients that have made all their steps.
                None takes all examples of each client.

        Raises:
            ConfigError: if the problem has no loss for each example.
        """

    def features(self, x: Tensor, layer: str | None = None) -> list[tuple[Tensor, Tensor]]:
        """Return the features ``[samples, F]`` and the targets of each client's examples, at its row of ``x [n, d]``.

        The model is in evaluation mode. This forward pass takes as long as :meth:`loss`.

        Args:
            x: parameters, ``[n, d]``.
            layer: name of a submodule, whose flattened output is returned; None for the input of the head.

        Raises:
            ConfigError: if the problem has no torch module, or the module no such layer.
        """
        raise ConfigError("local: Context.features() needs a problem with a torch module; take classification")

    @abstractmethod
    def convex_bound(self, x: Tensor, row: int) -> ConvexBound:
        """Return a convex upper bound of the loss of the client in a row, which equals the loss at ``x [d]``.

        Raises:
            ConfigError: if the problem has no such bound.
        """

    @abstractmethod
    def choose_examples(self, choose: ExampleChoice) -> None:
        """Draw the mini-batches of all steps from the examples that ``choose`` returns for each pass.

        A pass has as many steps as there are mini-batches in these examples. Their order is random.
        """

    def layer_inputs(self, x: Tensor) -> Sequence[LayerInputs]:
        """Return the mean inputs of all linear layers at ``x [n, d]`` over the batch of this step.

        Raises:
            ConfigError: if the optimizer does not set ``reads_layers``. The model may then have other layers, too.
        """
        raise ConfigError("local: Context.layer_inputs() needs an optimizer with reads_layers = True")

    @abstractmethod
    def rng(self, purpose: str) -> Draw:
        """Return random numbers for ``purpose``, different ones for each client and task."""

    def start_copy(self) -> Tensor:
        """Return a copy of ``start``, ``[n, d]``."""
        return self.start.clone()

    def change(self, x: Tensor) -> Tensor:
        """Return ``x - start`` as a new tensor ``[n, d]``."""
        return x - self.start

    def freeze(self, new: Tensor, old: Tensor) -> Tensor:
        """Return ``new``, but the rows of ``old`` for clients that have made all their steps."""
        if self.running == len(new):
            return new
        return torch.where(self.active, new, old)

    def step_along(self, x: Tensor, direction: Tensor) -> Tensor:
        """Return ``x - lr * direction`` as a new tensor ``[n, d]``.

        Only the first ``running`` rows change. ``direction`` needs no other rows than these.
        """
        k = self.running
        return torch.cat([torch.addcmul(x[:k], self.lr[:k], direction[:k], value=-1.0), x[k:]])

    def descend(self, x: Tensor, batch: Any) -> None:
        """Make one plain step in place: ``x <- x - lr * grad(x, batch)``."""
        # Most contexts of the trainer override this with faster code, which never stores the gradient.
        k = self.running
        x[:k].addcmul_(self.lr[:k], self.grad(x, batch)[:k], value=-1.0)

    @property
    def _stepper(self) -> Stepper:
        """Makes the steps of this task where it is faster than the rule. The trainer chooses its class."""
        return Stepper(self)

    # The next three methods offer the stepper to users' rules.

    def descend_all(self, x: Tensor, terms: StepTerms) -> Tensor | None:
        """Make all steps of :class:`LocalSGD` from ``x`` on, and return the final parameters ``[n, d]``.

        The call may overwrite ``x``. If the steps must be made one by one, it changes nothing and returns None.
        """
        return self._stepper.all_steps(x, StepFormula(terms, follows_gradient=True))

    def descend_corrected(self, x: Tensor, terms: StepTerms, declare: Callable[[], Correction | None]) -> Tensor | None:
        """Make all steps from ``x`` on along the direction that ``declare`` returns, and return the final parameters.

        If the steps must be made one by one, this method changes nothing and returns None.
        """
        return self._stepper.all_steps(x, StepFormula(terms, declare=declare))

    def whole_update(self, terms: StepTerms) -> Tensor | None:
        """Make all steps of :class:`LocalSGD` from ``start`` on, and return the change of the parameters ``[n, d]``.

        The result is the same as from :meth:`start_copy`, :meth:`descend_all` and :meth:`change`. If there is no faster
        code for the three together, this method computes nothing and returns None.
        """
        if not self._stepper.can_update():
            return None
        return self._stepper.update(terms)
