"""Calls a user's module with a batch, and finds its logits and its loss in what it returns.

A module takes one tensor, or several or named inputs. It returns a tensor, or an object or mapping with ``logits``,
``loss`` or both, as the models of Hugging Face do; or any tuple or mapping, if the user names the output.
:func:`find_call` tries the module once, and returns the :class:`ModuleCall` that training and evaluation use. The
module is not wrapped, so its parameters keep their names.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, is_dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.batching.batches import Inputs, copied
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.torch_modules.named_gpu import reject_named_gpu

LABEL_ARGUMENTS = ("labels", "label", "targets", "target", "y")
"""Names of the argument by which a module may take the targets, to compute its own loss."""

OR_STEP = "or call the model and the loss yourself, in the step of a fedsim.StepProblem (problem=step)"
"""The end of a message that rejects a user's module or loss."""


class TrialError(ConfigError):
    """A module or a loss does not take or return the tensors that fedsim expects."""


class Forward(NamedTuple):
    """The result of a forward pass."""

    outputs: Any
    """The logits or predicted numbers, a tensor ``[n, ...]``; None if the module returns only a loss."""
    targets: Tensor
    """The targets of ``outputs``. For a causal model, they are shifted by one position."""
    loss: Tensor | None
    """The module's own mean loss; None if the problem's loss is a function of outputs and targets."""
    returned: Any
    """What the module has returned."""


@dataclass(frozen=True)
class ModuleCall:
    """Calls a module, or any copy of it. The defaults are for a module from one tensor to its outputs.

    Attributes:
        keyword: the name by which a single input is passed; None passes it by position.
        unused: names of inputs that the module does not take.
        labels: the name by which the targets are passed; None if they are not passed.
        own_loss: whether the loss that the module returns is trained.
        shift: whether the output at a position predicts the label of the next position.
        aligns_masks: whether outputs ``[n, channels, height, width]`` for targets ``[n, height, width]`` are given the
            form that fedsim's losses take.
        packs: whether the module is on a GPU and may pack sequences, whose lengths torch needs in main memory.
        copies: whether the module gets copies of the inputs and labels, which it may change in place. No trial could
            exclude such a change, because it may depend on the examples.
        output: position or name of the outputs in what the module returns; None for ``logits``, or its only item.
    """

    keyword: str | None = None
    unused: tuple[str, ...] = ()
    labels: str | None = None
    own_loss: bool = False
    shift: bool = False
    aligns_masks: bool = False
    packs: bool = False
    copies: bool = True
    output: int | str | None = None

    def on_gpu(self, module: nn.Module) -> ModuleCall:
        """Return the call for a copy of the module on a GPU."""
        return replace(self, packs=any(isinstance(each, nn.RNNBase) for each in module.modules()))

    def computing(self) -> AbstractContextManager[Any]:
        """Return a context in which code that calls the module directly computes as this call does."""
        return nullcontext()

    def without_gradients(self) -> AbstractContextManager[Any]:
        """Return the fastest context in which this call can evaluate."""
        return torch.inference_mode()

    def __call__(self, module: Any, inputs: Any, targets: Tensor) -> Forward:
        """Return the result of a forward pass for a batch."""
        returned = self.returned(module, inputs, targets)
        outputs, targets = self.outputs_in(returned), self.targets_of_outputs(targets)
        if self.aligns(outputs, targets):
            outputs = outputs.movedim(1, -1) if targets.dtype is torch.int64 else outputs.squeeze(1)
        return Forward(outputs, targets, part_of(returned, "loss").mean() if self.own_loss else None, returned)

    def targets_of_outputs(self, labels: Tensor) -> Tensor:
        """Return the target of each output. The labels are shifted, because a slice of the logits would be copied."""
        if self.shift:
            return functional.pad(labels[:, 1:], (0, 1), value=IGNORED)
        return labels

    def aligns(self, outputs: Any, targets: Tensor) -> bool:
        """Return whether a call moves or drops the second axis of these outputs of the module."""
        return self.aligns_masks and isinstance(outputs, Tensor) and outputs.shape[2:] == targets.shape[1:]

    def outputs_in(self, returned: Any) -> Any:
        """Return the outputs in what the module has returned; None if they cannot be found."""
        if isinstance(returned, Tensor):  # also with `output`: a module may return further tensors only in training
            return returned
        items = items_of(returned)
        if isinstance(self.output, int):
            return list(items.values())[self.output] if -len(items) <= self.output < len(items) else None
        if self.output is None and len(items) == 1 and not self.own_loss and "loss" not in items:
            return next(iter(items.values()))
        return part_of(returned, self.output or "logits")

    def returned(self, module: Any, inputs: Any, targets: Tensor) -> Any:
        """Call the module, and return what it returns."""
        named, inputs = {}, copied(inputs) if self.copies else inputs
        if self.labels is not None:
            named[self.labels] = targets.float() if targets.dtype is torch.bool else targets.clone()
        if isinstance(inputs, Inputs):
            named |= {name: each for name, each in inputs.kwargs.items() if name not in self.unused}
            with _LengthsInMainMemory() if self.packs else nullcontext():
                return module(*inputs.args, **named)
        return module(inputs, **named) if self.keyword is None else module(**{self.keyword: inputs}, **named)


PLAIN = ModuleCall()


class _LengthsInMainMemory(TorchFunctionMode):
    """Moves the lengths for ``pack_padded_sequence`` back. They come on the GPU, where masks and means need them."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(function, "__name__", "") == "_pack_padded_sequence":
            args = args[0], args[1].cpu(), *args[2:]
        return function(*args, **(kwargs or {}))


def part_of(returned: Any, name: str) -> Any:
    """The item or attribute ``name`` of what a module has returned; None if there is none."""
    return returned.get(name) if isinstance(returned, Mapping) else getattr(returned, name, None)


def items_of(returned: Any) -> dict[Any, Any]:
    """The items of what a module has returned, by key, position or name of the field; empty for other objects."""
    if isinstance(returned, Mapping):
        return dict(returned)
    if isinstance(returned, (tuple, list)):
        return dict(zip(getattr(returned, "_fields", range(len(returned))), returned, strict=True))
    return vars(returned) if is_dataclass(returned) and hasattr(returned, "__dict__") else {}


def check_output(output: Any) -> int | str | None:
    """Check the setting ``output`` of a problem, and return it."""
    if output is not None and (type(output) not in (int, str) or output == ""):
        raise ConfigError(f"output={output}: must be the position or the key of the logits in what the model returns")
    checked: int | str | None = output
    return checked


def call_by_signature(module: nn.Module, names: list[str]) -> ModuleCall:
    """Return the call of a module that takes no targets, for inputs with these ``names``."""
    arguments, takes_any = _arguments(module)
    if len(names) == 1:
        return ModuleCall(keyword=names[0] if names[0] in arguments else None)
    unused = tuple(name for name in names if name not in arguments)
    if takes_any or not unused or len(unused) == len(names):  # without any of the names, the first call fails
        return PLAIN
    warn_once(f"model: {type(module).__name__} has no argument {', '.join(unused)}, so this part of the data is unused")
    return ModuleCall(unused=unused)


def label_argument(module: nn.Module) -> str | None:
    """The name by which the module may take targets; None if it cannot take them."""
    arguments, takes_any = _arguments(module)
    return next((name for name in LABEL_ARGUMENTS if name in arguments[1:]), "labels" if takes_any else None)


def _arguments(module: nn.Module) -> tuple[list[str], bool]:
    """The names of the arguments of ``forward``, and whether it takes any other name, too."""
    try:
        parameters = inspect.signature(module.forward).parameters
    except (TypeError, ValueError):  # TorchScript
        return [], False
    return list(parameters), any(each.kind is each.VAR_KEYWORD for each in parameters.values())


def find_call(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor, own_loss: bool | None) -> ModuleCall:
    """Try whether a module in evaluation mode computes a loss of the targets, and return how to call it.

    Args:
        module: the module.
        call: the result of :func:`call_by_signature`.
        inputs: inputs of some examples.
        targets: their targets.
        own_loss: whether the module's loss is to be trained; None if it is trained provided that there is one.

    Raises:
        ConfigError: if ``own_loss`` is True, and the module returns no loss.
    """
    with_labels = replace(call, labels=label_argument(module))
    without = _attempt(call, module, inputs, targets)
    if isinstance(without, Tensor) and not own_loss:
        return call
    returned = _attempt(with_labels, module, inputs, targets)
    if not isinstance(part_of(returned, "loss"), Tensor):
        # Without its loss, a shift of the labels would go unnoticed; so an error is not passed over.
        is_broken = isinstance(returned, Exception) and with_labels.labels in _arguments(module)[0]
        if not own_loss and not (is_broken and own_loss is None):
            return call
        if isinstance(returned, Exception):
            name = type(module).__name__
            reject_named_gpu(lambda: with_labels.returned(module, inputs, targets), f"model: {name}", "x")
            reason = error_text(returned).partition("\n")[0]
            raise TrialError(
                f"model: {name} cannot take {described(inputs)} with targets of shape {list(targets.shape[1:])} "
                f"({reason})"
            ) from returned
        raise TrialError(f"problem.loss=model: {type(module).__name__} returns no loss; choose another loss")
    shift = with_labels.labels is not None and _is_causal(with_labels, module, inputs, targets)
    if own_loss is False:
        # A decoder reads the labels; without them, BART's would read the inputs.
        has_decoder = targets.ndim == 2 and getattr(getattr(module, "config", None), "is_encoder_decoder", False)
        needs_labels = isinstance(without, Exception) or (has_decoder and targets.dtype is torch.int64)
        return replace(with_labels if needs_labels else call, shift=shift)
    return replace(with_labels, own_loss=True, shift=shift)


def _attempt(call: ModuleCall, module: nn.Module, inputs: Any, targets: Tensor) -> Any:
    """What the module returns, or the exception that it raises."""
    try:
        with torch.random.fork_rng(devices=[]):  # so that all attempts draw the same numbers
            return call.returned(module, inputs, targets)
    except Exception as error:  # user code may raise anything
        return error


def _is_causal(call: ModuleCall, module: nn.Module, inputs: Any, targets: Tensor) -> bool:
    """Whether the module's loss depends on the label of the second position, but not on that of the first."""
    if targets.ndim != 2 or targets.dtype is not torch.int64 or targets.shape[1] < 2:
        return False

    def loss_with(others: Tensor, first_two: tuple[int, int]) -> Any:
        labels = others.clone()
        labels[0, :2] = torch.tensor(first_two)
        return part_of(_attempt(call, module, inputs, labels), "loss")

    # Without other labels than two, the change of one is not lost in the rounding of a mean.
    others = torch.full_like(targets, IGNORED)
    before = loss_with(others, (0, 0))
    if before is None:  # the module has another mark for padding
        others = targets
        before = loss_with(others, (0, 0))

    def stays_with(first_two: tuple[int, int]) -> bool:
        after = loss_with(others, first_two)
        return before is not None and after is not None and torch.equal(before, after)

    return stays_with((1, 0)) and not stays_with((0, 1))


def described(inputs: Any) -> str:
    """The shapes of the inputs of one example, for error messages."""
    if not isinstance(inputs, Inputs):
        return f"examples of shape {list(inputs.shape[1:])}"
    named = [*(("", each) for each in inputs.args), *((f"{name}=", each) for name, each in inputs.kwargs.items())]
    parts = [
        f"{name}{list(each.shape[1:]) if isinstance(each, Tensor) else type(each).__name__}" for name, each in named
    ]
    return f"the inputs ({', '.join(parts)})"
