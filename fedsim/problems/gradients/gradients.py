"""Chooses how the gradients of a prepared module are computed, and computes them.

The first of these ways that is possible is taken. The first two train many clients at once, with engines of
:mod:`fedsim.training`, and the others one client at a time.

================================= ====================================================================================
what computes gradients           for which models
================================= ====================================================================================
engines for ``chain()``           linear layers with ReLU or tanh between them
engine for ``stackable_module()`` on a GPU: modules that draw no random numbers and have no running statistics
:class:`ManualSequential`         sequences of common layers with cross-entropy, without the cost of autograd
:class:`FlatModule`               all others, by autograd
================================= ====================================================================================

A user's class counts as a sequence if :mod:`fedsim.problems.manual_layers.tracing` finds its layers.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.client.context import ExampleChange
from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import moved
from fedsim.problems.gradients.batch import Objective
from fedsim.problems.gradients.flat_module import FlatModule, aligned_vector
from fedsim.problems.gradients.kept_features import FrozenBackbone, TrainingFeatures
from fedsim.problems.manual_layers.chains import ChainLayer, chain_layers
from fedsim.problems.manual_layers.conversion import manual_layers, sequence
from fedsim.problems.manual_layers.layers import ManualLayer, ManualSequential, _LogSoftmax, normalises
from fedsim.problems.manual_layers.restricted import UntraceableError
from fedsim.problems.manual_layers.tracing import Trace, trace
from fedsim.problems.scoring.measures import MeasureFunction
from fedsim.problems.text_models.text_batches import shortened
from fedsim.problems.torch_modules.modules import copy_to_device, evaluation_mode
from fedsim.problems.unpadded.call import UnpaddedCall


class _Cache(dict[Any, Any]):
    """A dict that is empty after pickling."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _Cache, ()


@dataclass(frozen=True, eq=False)
class Gradients:
    """A module, and the ways to compute its gradients. A copy of a problem for other use replaces this one object.

    Attributes:
        flat: the module. Its trained parameters and running statistics are views of one flat vector.
        loss: the name of the loss, or the user's function.
        shape: shape of one example; only used without an ``obstacle``.
        obstacle: the setting that excludes manual layers for any module; empty if none does.
        returns_outputs: whether ``module(inputs)`` is the tensor that the loss takes, as engines for stacks assume.
        initialised_from_data: whether the first forward pass, over training examples, has changed the initial model.
        takes_short_texts: whether trials may shorten the examples.
        unpadded: computes the loss of a text model without unneeded tokens and logits; None if all are computed.
        why_padded: why the layers of a text model compute the padding; empty if they do not, and for other models.
        trace: the layers of a user's class; None for a sequence, and if autograd must be used.
        manual: computes gradients without autograd; None if this is impossible, or if engines do it.
        frozen: the backbone, if the module has frozen weights.
        features: the kept features of this backbone, in a copy for training.
        narrowings: the narrow models that this process has made of the module, by their settings.
    """

    flat: FlatModule
    loss: str | MeasureFunction
    shape: tuple[int, ...]
    obstacle: str
    returns_outputs: bool
    initialised_from_data: bool = False
    takes_short_texts: bool = False
    unpadded: UnpaddedCall | None = None
    why_padded: str = ""
    trace: Trace | None = None
    manual: ManualSequential | None = None
    frozen: FrozenBackbone | None = None
    features: TrainingFeatures | None = None
    narrowings: dict[Any, Any] = field(default_factory=_Cache)

    def for_trial(self, inputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        """Return the examples of a batch as a check before the run takes them: shortened, if they are texts."""
        if self.takes_short_texts:
            return shortened(self.flat.module, inputs, targets, count=len(targets))
        return inputs, targets

    # ---- the choice of layers --------------------------------------------------------------------

    @property
    def loss_name(self) -> str | None:
        """The name of the loss; None for a user's function that is no plain cross-entropy of traced layers."""
        if self.trace is not None and self.trace.makes_cross_entropy(self.loss):
            return "cross_entropy"
        return None if callable(self.loss) else self.loss

    def layers(self) -> list[ManualLayer] | None:
        """Return the module's layers, with code that computes their gradients; None if autograd must be used."""
        if self.obstacle or self.loss_name is None:
            return None
        if self.trace is not None:
            return list(self.trace.layers)
        return manual_layers(self.flat.module, self.flat.layout, self.shape)

    @property
    def normalises(self) -> bool:
        """Whether the :meth:`layers` have BatchNorm or GroupNorm."""
        return normalises(self.layers() or ())

    def linear_layers(self) -> tuple[ChainLayer, ...] | None:
        """Return the layers if they make a chain with a loss that engines have; None otherwise."""
        layers, loss = self.layers(), self.loss_name
        if layers is None or loss not in ("cross_entropy", "binary", "squared"):
            return None
        if layers and loss == "cross_entropy" and isinstance(layers[-1], _LogSoftmax):
            layers = layers[:-1]  # log-probabilities have the cross-entropy of their logits
        return chain_layers(layers, self.flat.layout)

    def traced(self, dtype: torch.dtype, classes: int | None) -> tuple[Gradients, str]:
        """Trace a module that is no sequence. Return a copy with its layers, or else this object and the reason.

        Args:
            dtype: the dtype of the examples.
            classes: the number of classes if each example has one; otherwise None.
        """
        module = self.flat.module
        if not self.returns_outputs or dtype not in (torch.float32, torch.float64):
            return self, "the model is no function from floats of 32 or 64 bits to a tensor"
        try:
            found = trace(module, self.flat.layout, self.shape)
        except UntraceableError as error:
            return self, str(error)
        has_logits = found.output_shape == (classes,)
        if callable(self.loss) and not (has_logits and found.makes_cross_entropy(self.loss)):
            return self, "the loss is a function of its own"
        if all(type(part).__module__.startswith("torch.") for part in module.modules()):
            # Manual layers would round otherwise than autograd, and change the results of such sequences.
            needs = "a loss by name, a padding by numbers, Flatten without arguments, and no Dropout2d or LogSoftmax"
            return self, f"a Sequential needs {needs}"
        if self.loss == "cross_entropy" and not has_logits:
            return self, "the model has no output for each class"
        return replace(self, trace=found), ""

    def without_autograd(self) -> Gradients:
        """Return a copy that computes by the :meth:`layers`; this object if that is impossible."""
        layers = self.layers()
        in_training_mode = all(part.training for _, part in sequence(self.flat.module))  # as manual layers compute
        if layers is None or not in_training_mode or self.loss_name != "cross_entropy":
            return self
        return replace(self, manual=ManualSequential(layers, self.flat.layout))

    # ---- copies ----------------------------------------------------------------------------------

    def with_layers(self, convert: Callable[[list[ManualLayer]], list[ManualLayer]]) -> Gradients:
        """Return a copy with other code for some manual layers in single precision; this object if none is replaced."""
        if self.manual is None or self.flat.layout.dtype is not torch.float32:
            return self
        layers = convert(self.manual.layers)
        if layers == self.manual.layers:
            return self
        return replace(self, manual=ManualSequential(layers, self.flat.layout))

    def with_module(self, module: nn.Module, trace: Trace | None) -> Gradients:
        """Return a copy that trains another module by autograd, with the same loss and call."""
        flat = self.flat
        other = FlatModule(
            module, flat.precision, flat.compile, flat.loss, flat.changed_buffers, flat.call, flat.flushes_subnormals
        )
        return replace(
            self, flat=other, trace=trace, manual=None, frozen=None, features=None, unpadded=None, narrowings=_Cache()
        )

    def for_thread(self) -> Gradients:
        """Return a copy with a module of its own, which shares nothing that training changes."""
        self.flat.rewind()  # the copy takes the counters for their initial values
        return replace(self, flat=copy.copy(self.flat), features=copy.copy(self.features))

    def to_device(self, device: torch.device, module: nn.Module | None = None) -> Gradients:
        """Return a copy on a device; with ``module``, if this is a copy of the module that is there already."""
        flat = self.flat
        if module is None:
            flat.rewind()  # as in `for_thread`
            module = copy_to_device(flat.module, device)
        call = flat.call if device.type == "cpu" else flat.call.on_gpu(module)
        there = FlatModule(
            module, flat.precision, flat.compile, flat.loss, flat.changed_buffers, call, flat.flushes_subnormals
        )
        other = replace(self, flat=there, manual=None, features=copy.copy(self.features))
        if self.manual is None or (device.type != "cpu" and other.normalises):  # on a GPU, autograd has cuDNN's code
            return other
        return other.without_autograd()  # not by layers in C

    # ---- training --------------------------------------------------------------------------------

    def _computing(self, targets: Tensor, objective: Objective | None) -> ManualSequential | None:
        """Return the manual layers if they compute a step; None if autograd does."""
        # One example may have no variance for BatchNorm. `Batch.forward` then uses the running statistics.
        if objective is not None or (len(targets) == 1 and self.flat.layout.statistics):
            return None
        return self.manual

    def gradient(
        self, x: Tensor, inputs: Any, targets: Tensor, seed: int | None, objective: Objective | None = None
    ) -> Tensor:
        """Return the gradient of a batch, which may be empty. Arguments are those of :meth:`FlatModule.gradient`."""
        if not len(targets):
            return torch.zeros_like(x)
        with _aligned(x) as aligned:
            if (manual := self._computing(targets, objective)) is None:
                return self.flat.gradient(aligned, inputs, targets, seed, objective)
            return manual.gradient(aligned, inputs, targets, seed)

    def gradient_parts(
        self, x: Tensor, inputs: Any, targets: Tensor, seed: int | None, objective: Objective | None = None
    ) -> list[Tensor]:
        """Return :meth:`FlatModule.gradient_parts` where autograd computes the :meth:`gradient`, else this alone."""
        if self.manual is not None or not len(targets):
            return [self.gradient(x, inputs, targets, seed, objective)]
        with _aligned(x) as aligned:
            return self.flat.gradient_parts(aligned, inputs, targets, seed, objective)

    def descend(
        self, x: Tensor, inputs: Any, targets: Tensor, lr: float, seed: int | None, objective: Objective | None = None
    ) -> None:
        """Make the step ``x <- x - lr * gradient`` in place."""
        if not len(targets):
            return
        with _aligned(x) as aligned:
            if (manual := self._computing(targets, objective)) is None:
                self.flat.descend(aligned, inputs, targets, lr, seed, objective)
            else:
                manual.descend(aligned, inputs, targets, lr, seed)

    def by_autograd(
        self, x: Tensor, inputs: Any, targets: Tensor, seed: int | None, objective: Objective | None,
        change: ExampleChange | None,
    ) -> Tensor:  # fmt: skip
        """As :meth:`gradient`, but always by the module, and for inputs that ``change`` has changed.

        Raises:
            ConfigError: if several inputs are to be changed.
        """
        if not len(targets):
            return torch.zeros_like(x)
        if change is not None and not isinstance(inputs, Tensor):
            raise ConfigError("local: changes the examples, which must be one tensor, but these have several inputs")
        with _aligned(x) as aligned:
            if change is not None:
                self.flat.bind(aligned)
                # In evaluation mode, so that dropout and batch statistics have no effect on the change.
                with evaluation_mode(self.flat.module):
                    inputs = change(inputs, lambda changed: input_gradient(self.flat, changed, targets))
                self.flat.keep_changes()
            return self.flat.gradient(aligned, inputs, targets, seed, objective)


def input_gradient(flat: FlatModule, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the gradient ``[n, ...]`` of the loss with respect to the examples, at the values that are bound."""
    with torch.enable_grad():
        inputs = inputs.detach().requires_grad_()
        outputs, targets, loss, _ = flat.call(flat.module, *moved((inputs, targets), flat.values.device))
        total = flat.loss(outputs, targets).sum() if loss is None else loss * len(targets)
        with flat.backward_rounding(total):
            (gradient,) = torch.autograd.grad(total, inputs)
    return gradient.detach()


@contextmanager
def _aligned(x: Tensor) -> Iterator[Tensor]:
    """A context with :func:`aligned_vector` of ``x [d]``, whose changes ``x`` gets."""
    aligned = aligned_vector(x)
    yield aligned
    if aligned is not x and x.stride(0):
        x.detach().copy_(aligned)
