"""Tries a user's module before the run, and rejects it if results would depend on the order in which clients train."""

from __future__ import annotations

import os
import shutil
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import has_drawn, seeded
from fedsim.core.vectors import same_values
from fedsim.data.batching.batches import tensors_in
from fedsim.data.summary import listed
from fedsim.problems.torch_modules.calls import PLAIN, ModuleCall, TrialError, described, items_of
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode, train_mode
from fedsim.problems.torch_modules.named_gpu import named_gpu_error, reject_named_gpu


class StateError(ConfigError):
    """A module keeps values between batches outside its trained weights and buffers."""


class SideEffects(NamedTuple):
    """Side effects of a forward pass in training."""

    draws: bool
    """Whether the forward pass draws random numbers."""
    changed_buffers: tuple[str, ...]
    """Names of the buffers that the forward pass changes: running statistics and counters."""


class _Trial(NamedTuple):
    """Some examples, and how a module is called with them."""

    inputs: Any
    targets: Tensor
    call: ModuleCall


def check_module(
    module: nn.Module, x: Any, shape: tuple[int, ...] | None, call: ModuleCall = PLAIN, targets: Tensor | None = None,
    are_rows: bool = True, more_classes: bool = False, evaluates: bool = True,
) -> SideEffects:  # fmt: skip
    """Reject a module that cannot be trained by many clients, and return the side effects of its forward passes.

    Args:
        module: the user's module, which is in training mode afterwards.
        x: some examples ``[n, ...]``.
        shape: the required shape of the output for one example; None for any shape.
        call: how the module is called.
        targets: the targets of the examples, if the call needs them.
        are_rows: whether ``x`` is a tensor whose rows can be evaluated alone, and not the result of ``collate``.
        more_classes: whether the last axis of the outputs may be longer, as a vocabulary has unused tokens.
        evaluates: whether the batch is also tried in evaluation mode.

    Raises:
        ConfigError: if the module cannot take the examples or does not return outputs ``[n, *shape]``; if it stores
            anything but buffers from one batch to the next; or if, in evaluation, its output for an example depends on
            the other examples of the batch.
    """
    name = type(module).__name__
    trial = _Trial(x, torch.zeros(len(x)) if targets is None else targets, call)
    train_mode(module)
    with torch.no_grad():
        buffers = _initial_buffers(module, trial, shape, more_classes)
        # Outputs may depend on weights and buffers that a call updates, as with spectral_norm: these travel with the
        # model, unless they take the shape of a batch.
        kept = trained_values(module) | buffer_values(module)
        with seeded(0):
            first = _checked_call(module, trial).clone()
            draws = has_drawn(0, trial.targets.device)
        restore_values(module, kept)
        del kept
        with seeded(0):
            second = _checked_call(module, trial)
        buffers_after = dict(module.named_buffers())
        if buffers_after.keys() != buffers.keys():
            raise ConfigError(f"model: {name} makes new buffers in a forward pass; make them in its constructor")
        shapes_after = {key: each.shape for key, each in buffers_after.items()}
        changed_buffers = tuple(key for key, each in buffers_after.items() if not same_values(buffers[key], each))
        restore_values(module, {key: buffers[key] for key in changed_buffers})  # so that the check leaves no trace
    changes_shape = any(buffers[key].shape != shapes_after[key] for key in changed_buffers)
    if changes_shape or not torch.equal(first.nan_to_num(), second.nan_to_num()):
        raise StateError(
            f"model: {name} returns different outputs for the same batch and seed: it stores values between batches, "
            "which would leak from client to client; reset them in forward()"
        )
    if are_rows:
        _check_evaluation(module, trial)
    elif evaluates:
        with evaluation_mode(module):
            _checked_call(module, trial)
    return SideEffects(draws, changed_buffers)


def trained_values(module: nn.Module) -> dict[str, Tensor]:
    """Return copies of the trained parameters by name, without those that a lazy layer has not made yet."""
    trained = ((name, each) for name, each in module.named_parameters() if each.requires_grad and not is_lazy(each))
    return {name: each.detach().clone() for name, each in trained}


def buffer_values(module: nn.Module) -> dict[str, Tensor]:
    """As :func:`trained_values`, for the buffers."""
    return {name: each.clone() for name, each in module.named_buffers() if not is_lazy(each)}


def changed_tensors(module: nn.Module, values: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the parameters and buffers of a module that differ from their entry in ``values``, by name."""
    tensors = (*module.named_parameters(), *module.named_buffers())
    return {name: each for name, each in tensors if name in values and not same_values(each.detach(), values[name])}


def restore_values(module: nn.Module, values: dict[str, Tensor]) -> None:
    """Give parameters and buffers the ``values`` again that they had before a forward pass."""
    for name, each in changed_tensors(module, values).items():
        each.data = values[name].clone()


def _initial_buffers(
    module: nn.Module, trial: _Trial, shape: tuple[int, ...] | None, more_classes: bool
) -> dict[str, Tensor]:
    """Call a module for the first time, check the outputs, and return copies of its buffers as they were before.

    The call creates the weights and buffers of lazy layers. Arguments are those of :func:`check_module`.
    """
    before = buffer_values(module)
    statistics = ((part, getattr(part, "running_mean", None)) for part in module.modules())
    lazy_norms: list[Any] = [part for part, mean in statistics if isinstance(mean, Tensor) and is_lazy(mean)]
    outputs = _checked_call(module, trial)
    if moved := next((key for key, each in module.named_parameters() if not each.is_cpu), None):
        raise named_gpu_error(f"model: {type(module).__name__}", "x", f"its forward pass has moved {moved}")
    if more_classes and shape is not None and isinstance(outputs, Tensor) and outputs.ndim == len(shape) + 1:
        shape = (*shape[:-1], max(shape[-1], outputs.shape[-1]))
    _check_outputs(outputs, type(module).__name__, len(trial.targets), shape)
    for part in lazy_norms:
        part.reset_running_stats()  # the call has created the statistics, and already updated them
    # `before` has all buffers except those of lazy layers, which have their initial values again.
    return buffer_values(module) | before


def _check_outputs(outputs: Any, name: str, n: int, shape: tuple[int, ...] | None) -> None:
    """Reject outputs that are no floats ``[n, *shape]``. For a single output ``[n, 1]``, also allow ``[n]``."""
    output_shape = tuple(outputs.shape) if isinstance(outputs, Tensor) else ()
    is_wrong = shape is not None and (n, *shape) not in (output_shape, (*output_shape, 1))
    if output_shape[:1] != (n,) or is_wrong:
        result = list(output_shape) if isinstance(outputs, Tensor) else type(outputs).__name__
        wanted = str([n, *shape]) if shape is not None else f"[{n}, ...]"
        text = f"model: {name} must make outputs {wanted} of {n} examples, got {result}"
        if shape == (2,) and output_shape in ((n,), (n, 1)):
            text += "; one output for two classes needs problem.loss=binary, or after a sigmoid loss=nn.BCELoss()"
        raise TrialError(text)
    if not outputs.is_floating_point():
        dtype = str(outputs.dtype).removeprefix("torch.")
        raise TrialError(f"model: {name} must make outputs of floats, got {dtype}")


def _check_evaluation(module: nn.Module, trial: _Trial) -> None:
    """Reject a module if, in evaluation, its output for an example depends on the other examples of the batch."""
    weights = trained_values(module)
    with evaluation_mode(module):
        together = _checked_call(module, trial)
    changes_weights = bool(changed_tensors(module, weights))
    alone = []
    for each in zip(torch.split(trial.inputs, 1), torch.split(trial.targets, 1), strict=True):
        if changes_weights:
            restore_values(module, weights)
        with evaluation_mode(module):
            alone.append(_checked_call(module, _Trial(*each, trial.call)))
    if alone[0].shape != together[:1].shape:
        raise TrialError(
            f"model: {type(module).__name__} must make outputs {list(together[:1].shape)} of one example, got "
            f"{list(alone[0].shape)}; squeeze(-1) keeps the dimension of the batch"
        )
    tolerance = max(1e-4, 8 * torch.finfo(together.dtype).eps)
    if not torch.allclose(torch.cat(alone), together, rtol=tolerance, atol=tolerance, equal_nan=True):
        raise TrialError(
            f"model: in evaluation {type(module).__name__} gives another output for an example alone than in a batch "
            "(as BatchNorm without running statistics, and layers with random numbers); metrics would depend on the "
            "order of the data"
        )


def _checked_call(module: nn.Module, trial: _Trial) -> Any:
    """Return the module's outputs, or else its loss for each example; convert errors to a :class:`ConfigError`."""
    try:
        forward = trial.call(module, trial.inputs, trial.targets)
    except Exception as error:  # user code may raise anything
        reason = error_text(error).partition("\n")[0]
        name, mode = type(module).__name__, "training" if module.training else "evaluation"
        reject_named_gpu(lambda: trial.call(module, trial.inputs, trial.targets), f"model: {name}", "x")
        remedy = "" if list(tensors_in(trial.inputs)) else "; for texts, take model=huggingface"
        raise TrialError(
            f"model: {name} cannot take {described(trial.inputs)}, {len(trial.targets)} at once in {mode} ({reason})"
            + remedy
        ) from error
    output = trial.call.output
    if not isinstance(forward.outputs, Tensor) and (output is not None or forward.loss is None):
        _ask_for_output(type(module).__name__, forward.returned, output)
    if forward.outputs is not None:
        return forward.outputs
    return forward.returned if forward.loss is None else forward.loss.expand(len(trial.targets))


def _ask_for_output(name: str, returned: Any, output: int | str | None) -> None:
    """Raise a :class:`ConfigError` that lists the tensors in what a module has returned, if there are any."""
    tensors = [f"{key} {list(each.shape)}" for key, each in items_of(returned).items() if isinstance(each, Tensor)]
    if tensors:
        start = "model" if output is None else f"problem.output={output}: is no tensor"
        raise TrialError(
            f"{start}: {name} returns the tensors {listed(tensors)}; set problem.output to the position or key of the "
            "logits or predictions (in Python: output=...)"
        )


def check_output_is_used(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> None:
    """Reject ``problem.output`` if a module that returns one tensor in evaluation does so in training, too."""
    with torch.no_grad(), seeded(0):
        if isinstance(call.returned(copy_module(module, share_frozen=True), inputs, targets), Tensor):
            name = type(module).__name__
            raise ConfigError(f"problem.output={call.output}: has no effect, {name} returns one tensor; leave it out")


def check_compiler() -> None:
    """Check that torch.compile finds a C++ compiler: the one in the environment variable CXX, or g++.

    Raises:
        ConfigError: if there is no such compiler.
    """
    compiler = os.environ.get("CXX", "g++")
    if shutil.which(compiler) is None:
        raise ConfigError(f"compile=true: needs a C++ compiler, and there is no {compiler} here; use false")
