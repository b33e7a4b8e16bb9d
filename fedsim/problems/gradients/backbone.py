"""Finds the frozen backbone of a module, and makes forward passes without it.

The *head* begins at the first layer that is called and has trained parameters, changing statistics or active dropout.
The inputs of this layer are the *features*, and the layers that are called before it are the *backbone*. So the module
may have any form: a sequence, a class with two parts, a ResNet with a new ``fc``, a model of Hugging Face.

The module's own ``forward`` always runs. To compute features, it is ended at the head. To use them, the layers of the
backbone return placeholders, and the head gets the features in place of its inputs. The placeholders are NaN, so a
trial shows whether the outputs depend on the backbone in any other way.

Each process caches features for training and for evaluation, each in up to ``memory / (6 * cores)`` bytes, plus up to
256 MiB for the client that it is training. Features that do not fit are recomputed. In training, none are cached with:

- active dropout in the backbone, or BatchNorm in training mode;
- ``data.augment``, random transformations, or a user's ``collate``;
- hooks, or a ``forward`` that draws random numbers or assigns attributes or global variables;
- a path from the backbone to the output that bypasses the first trained layer or block. To avoid this, put all that
  follows the backbone into one submodule;
- ``problem.compile``, ``privacy=examples``, or a local rule that has its own loss or changes examples.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from itertools import islice, takewhile
from types import FunctionType, ModuleType
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map, tree_map_only

from fedsim.core.errors import error_text
from fedsim.core.randomness import has_drawn, seeded
from fedsim.core.user_code.introspection import is_user_code
from fedsim.core.user_code.replaced import Replaced
from fedsim.data.batching.batches import tensors_in
from fedsim.problems.text_models.transformer_layers import layer_lists
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.modules import copy_module, has_users_hooks
from fedsim.problems.torch_modules.scripted import is_scripted

Features = tuple[Tensor, ...]
"""The tensors among the arguments of the head's first layer, ``[n, ...]`` each."""

_Result = TypeVar("_Result")


class NotKeptError(Exception):
    """The features of a backbone cannot be kept; the message is the reason."""


class _AtHead(BaseException):
    """Ends a forward pass. It is no ``Exception``, which the module might catch."""


@dataclass(frozen=True)
class _Output:
    """Describes a tensor that a layer of the backbone has returned."""

    shape: tuple[int, ...]
    dtype: torch.dtype


@dataclass(frozen=True)
class Backbone:
    """The frozen part of a module, and of its copies on any device.

    Attributes:
        head: name of the first layer of the head.
        calls: name and result of each outermost layer of the backbone, in the order of the calls in a trial.
        trial_shape: number of examples in this trial, and their number of tokens if they have such.
        has_all_rows: whether placeholders need a row for each example. One row saves the operations between the layers.
        is_sequence: whether the module is a plain sequence, whose layers from the head on give its outputs.
        methods: the user's methods of the module and its layers.
    """

    head: str
    calls: tuple[tuple[str, Any], ...]
    trial_shape: tuple[int, ...]
    has_all_rows: bool = False
    is_sequence: bool = False
    methods: tuple[FunctionType, ...] = ()

    def outer_state(self) -> list[Any]:
        """Return a value that changes with the global and outer variables of the ``methods``."""
        values = [each.__globals__.get(name) for each in self.methods for name in each.__code__.co_names]
        values += [cell.cell_contents for each in self.methods for cell in each.__closure__ or ()]
        return [_summary(each) for each in values if each is not None]

    def features(self, module: nn.Module, forward: Callable[[], Any]) -> Features | None:
        """Return the features of the batch for which ``forward`` calls the module; None if the head is not called."""

        def stop(*args: Any, **kwargs: Any) -> None:
            raise _AtHead(*(each.clone(memory_format=torch.contiguous_format) for each in tensors_in((args, kwargs))))

        try:
            with torch.no_grad(), Replaced({_part(module, self.head): stop}):
                forward()
        except _AtHead as end:
            return end.args
        return None

    def skipped(self, module: nn.Module, forward: Callable[[], _Result], inputs: Any, features: Features) -> _Result:
        """Return the result of ``forward``, which calls the module with ``inputs``, without computing the backbone."""
        if self.is_sequence:
            rest = list(module.children())[list(module._modules).index(self.head) :]  # a sequence needs no placeholders
            with Replaced({module: lambda _: reduce(lambda x, layer: layer(x), rest, features[0])}):
                return forward()
        head, shape = _part(module, self.head), _shape_of(inputs, len(features[0]))
        waiting: dict[str, deque[Any]] = {}
        for name, result in self.calls:
            waiting.setdefault(name, deque()).append(result)

        def placeholder(output: _Output) -> Tensor:
            sizes, wanted = list(output.shape), (shape[0] if self.has_all_rows else 1, *shape[1:])
            for axis, (tried, size) in enumerate(zip(self.trial_shape, wanted, strict=False)):
                if len(sizes) > 2 * axis and sizes[axis] == tried:
                    sizes[axis] = size
            return features[0].new_full(sizes, math.nan if output.dtype.is_floating_point else 0, dtype=output.dtype)

        def layer(results: deque[Any], *_: Any, **__: Any) -> Any:
            result = results.popleft()
            return placeholder(result) if type(result) is _Output else tree_map_only(_Output, placeholder, result)

        def begin_head(*args: Any, **kwargs: Any) -> Any:
            replaced.restore()
            if len(args) == 1 and isinstance(args[0], Tensor) and not kwargs:  # tree_map is slow
                return head.forward(*features)
            given = iter(features)
            args, kwargs = tree_map_only(Tensor, lambda _: next(given), (args, kwargs))
            return head.forward(*args, **kwargs)

        layers = {_part(module, name): partial(layer, results) for name, results in waiting.items()}
        with Replaced(layers | {head: begin_head}) as replaced:
            result = forward()
            if replaced.before:
                raise NotKeptError("the head is not always called")
        return result

    def using(self, module: nn.Module, forward: Callable[[], _Result], inputs: Any, features: Features) -> _Result:
        """As :meth:`skipped`, but compute a batch in full if the module takes another way than in the trial."""
        with suppress(Exception):  # a real error is raised again below
            return self.skipped(module, forward, inputs, features)
        return forward()


def _part(module: Any, name: str) -> Any:
    """As ``get_submodule``, in a fifth of its time."""
    for each in name.split("."):
        module = module._modules[each]
    return module


def _shape_of(inputs: Any, examples: int) -> tuple[int, ...]:
    """Return the number of examples in a batch, followed by their length if they are tokens."""
    tokens = next((each for each in tensors_in(inputs) if each.ndim == 2 and not each.is_floating_point()), None)
    return (examples,) if tokens is None else (examples, tokens.shape[1])


# ---- the trial -----------------------------------------------------------------------------------------


def frozen_weights(module: nn.Module) -> int:
    """Return the number of frozen weights that take time. Embeddings are only looked up."""
    layers = (part for part in module.modules() if not isinstance(part, nn.Embedding))
    return sum(each.numel() for part in layers for each in _own(part) if not each.requires_grad and each.ndim > 1)


def _own(part: nn.Module) -> Iterator[nn.Parameter]:
    return part.parameters(recurse=False)


def find_backbone(
    module: nn.Module, call: ModuleCall, changed_buffers: Collection[str], batch: tuple[Any, Tensor],
    singles: Sequence[tuple[Any, Tensor]] | None,
) -> Backbone:  # fmt: skip
    """Try a copy of a module, and return its backbone.

    Args:
        module: the module, in training mode.
        call: how it is called.
        changed_buffers: names of the buffers that training changes.
        batch: inputs and targets of some examples.
        singles: each of these examples as a batch of its own, to find the backbone for training; None finds that for
            evaluations, whose batches stay the same.

    Raises:
        NotKeptError: if the features may change, or the module cannot be computed from them.
    """
    if has_users_hooks(module):
        raise NotKeptError("the model has hooks")
    _check_transformer_layers(module)
    try:
        module = copy_module(module, share_frozen=True)
        module = module.eval() if singles is None else module
        with torch.no_grad():
            shape, errors = _shape_of(batch[0], len(batch[1])), []
            for each in _candidates(module, partial(call, module, *batch), changed_buffers, shape):
                try:
                    return _tried(copy_module(module, share_frozen=True), each, call, changed_buffers, batch, singles)
                except NotKeptError as error:
                    errors.append(str(error))
            raise NotKeptError(errors[0])
    except NotKeptError:
        raise
    except Exception as error:  # user code may raise anything
        raise NotKeptError(
            f"a trial raised {type(error).__name__}: {error_text(error).partition(chr(10))[0]}"
        ) from error


def _check_transformer_layers(module: nn.Module) -> None:
    """Raise :class:`NotKeptError` without a trial if the order of a transformer's layers excludes a backbone."""
    later, first_trained = 0, ""
    for name, layers in layer_lists(module).items():
        trained = [at for at, layer in enumerate(layers) if any(each.requires_grad for each in layer.parameters())]
        if trained:
            first_trained = first_trained or f"{name}.{trained[0]}"
            later += sum(map(frozen_weights, list(layers)[trained[0] + 1 :]))
    if 2 * later > frozen_weights(module):
        raise NotKeptError(f"most frozen weights come after '{first_trained}', which changes in training")


def _tried(
    module: nn.Module, backbone: Backbone, call: ModuleCall, changed_buffers: Collection[str],
    batch: tuple[Any, Tensor], singles: Sequence[tuple[Any, Tensor]] | None,
) -> Backbone:  # fmt: skip
    """Return the backbone, with the placeholders that it needs, if it passes all trials. They change the module."""
    forward = partial(call, module, *batch)
    before = _state(module), backbone.outer_state()
    with seeded(0):
        features = backbone.features(module, forward)
        if has_drawn(0, torch.device("cpu")):
            raise NotKeptError("it draws random numbers, as active dropout does; call eval() on it")
    if (_state(module), backbone.outer_state()) != before:
        raise NotKeptError("a forward pass changes attributes of the model or global variables")
    if not features or any(each.shape[:1] != batch[1].shape[:1] for each in features):
        raise NotKeptError(f"the inputs of '{backbone.head}' have no row for each example")
    for row, single in enumerate(singles or ()):
        alone = backbone.features(module, partial(call, module, *single)) or ()
        if len(alone) != len(features) or not all(map(_is_close, alone, (each[row : row + 1] for each in features))):
            raise NotKeptError("the features of an example depend on its batch")
    backbone = _skipping(module, backbone, forward, batch[0], features)
    for each in (
        *(each for each in module.parameters() if each.requires_grad),
        *map(module.get_buffer, changed_buffers),
    ):
        each.data = torch.full_like(each, math.nan) if each.is_floating_point() else each + 1
    again = backbone.features(module, partial(call, module, batch[0], batch[1].roll(1, 0))) or ()
    if len(again) != len(features) or not all(map(torch.equal, again, features)):
        raise NotKeptError(f"the inputs of '{backbone.head}' depend on trained values or on the labels")
    return backbone


def _candidates(
    module: nn.Module, forward: Callable[[], Any], changed_buffers: Collection[str], shape: tuple[int, ...]
) -> list[Backbone]:
    """Return the backbone before the first layer of the head, and before each block that begins with this layer."""
    with_statistics = {name.rpartition(".")[0] for name in changed_buffers}
    calls: list[tuple[str, Any]] = []
    running: list[tuple[str, int]] = []  # the layers that have not returned, and the number of calls before each
    of_head: list[tuple[str, nn.Module]] = []

    def before(name: str, part: nn.Module, _: Any) -> None:
        if of_head or _has_dropout(part) or name in with_statistics or _is_trained(part):
            of_head.append((name, part))
        else:
            running.append((name, len(calls)))

    def after(name: str, _: nn.Module, __: Any, result: Any) -> None:
        if not of_head:
            described = tree_map(lambda x: _Output(tuple(x.shape), x.dtype) if isinstance(x, Tensor) else x, result)
            calls[running.pop()[1] :] = [(name, described)]

    with ExitStack() as hooks, seeded(0):
        for name, part in module.named_modules():
            if name and not is_scripted(part):
                hooks.enter_context(part.register_forward_pre_hook(partial(before, name)))
                hooks.enter_context(part.register_forward_hook(partial(after, name)))
        forward()
    if not any(_is_trained(part) for _, part in of_head):
        raise NotKeptError("no layer with trained parameters is called")
    head, first = of_head[0]
    if any(next(_own(part), None) is not None for _, part in takewhile(lambda each: not _is_trained(each[1]), of_head)):
        what = "is active dropout" if _has_dropout(first) else "is in training mode, where BatchNorm updates statistics"
        raise NotKeptError(f"'{head}' {what}; call eval() on the backbone")
    if 2 * sum(frozen_weights(module.get_submodule(name)) for name in dict(calls)) < frozen_weights(module):
        raise NotKeptError(f"most frozen weights come after '{head}', which changes in training")
    blocks = [name for name, calls_before in reversed(running) if calls_before == len(calls)]
    return [Backbone(name, tuple(calls), shape, methods=_user_functions(module)) for name in (head, *blocks)]


def _has_dropout(part: nn.Module) -> bool:
    return part.training and isinstance(part, nn.modules.dropout._DropoutNd) and part.p > 0


def _is_trained(part: nn.Module) -> bool:
    return any(each.requires_grad for each in _own(part))


def _skipping(
    module: nn.Module, backbone: Backbone, forward: Callable[[], Any], inputs: Any, features: Features
) -> Backbone:
    """Return the backbone with the smallest placeholders with which the module gives the same result."""
    buffers = {name: each.clone() for name, each in module.named_buffers()}

    def result(compute: Callable[[], Any]) -> list[Tensor]:
        for name, each in module.named_buffers():
            each.copy_(buffers[name])
        with seeded(0):
            computed = compute()
        return list(tensors_in((computed.outputs, computed.loss)))

    expected = result(forward)
    is_sequence = type(module) is nn.Sequential and "forward" not in vars(module) and "." not in backbone.head
    is_sequence &= len(set(module.children())) == len(module._modules)  # a repeated layer has only its first name
    for each in (replace(backbone, is_sequence=is_sequence), replace(backbone, has_all_rows=True)):
        with suppress(Exception), _WithoutBranches():
            found = result(partial(each.skipped, module, forward, inputs, tuple(map(torch.clone, features))))
            if len(found) == len(expected) and all(map(_is_close, found, expected)):
                return each
    raise NotKeptError(f"the outputs depend on it also apart from the inputs of '{backbone.head}'")


class _WithoutBranches(TorchFunctionMode):
    """Rejects reading a placeholder in Python or comparing it, which would lose its NaN."""

    _LOSING = frozenset(
        "item tolist numpy __float__ __bool__ gt ge lt le eq ne __eq__ argmax argmin argsort sort topk isnan "  # noqa: SIM905
        "isfinite nan_to_num sign long int bool max min".split()
    )

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        first = args[0] if args else None
        is_losing = getattr(function, "__name__", "") in self._LOSING and isinstance(first, Tensor)
        if is_losing and first.isnan().any():  # type: ignore[union-attr]
            raise NotKeptError
        return function(*args, **(kwargs or {}))


def _is_close(one: Tensor, other: Tensor) -> bool:
    """Whether tensors are equal except for rounding; NaN equals nothing."""
    if one.shape != other.shape or not one.is_floating_point():
        return torch.equal(one, other)
    tolerance = max(1e-4, 8 * torch.finfo(one.dtype).eps)
    return torch.allclose(one, other, rtol=tolerance, atol=tolerance * float(other.abs().max()))


def _state(module: nn.Module) -> list[Any]:
    """Return a value that changes if a forward pass sets attributes of the module, or changes its tensors."""
    return [_summary(each) for part in module.modules() for each in vars(part).values()]


def _summary(value: Any, depth: int = 3) -> Any:
    """Return a value that differs after most changes of ``value``, and does not refer to it."""
    if isinstance(value, Tensor):
        return id(value), 0 if value.is_inference() else value._version
    if isinstance(value, (int, float, str, np.generic)):
        return repr(value)
    if not depth or isinstance(value, (nn.Module, type, ModuleType)):
        return id(value)
    if isinstance(value, (dict, list, tuple, set, deque)):
        items = islice(value.values() if isinstance(value, dict) else value, 100)
        return len(value), [_summary(each, depth - 1) for each in items]
    return id(value), _summary(getattr(value, "__dict__", None), depth - 1) if hasattr(value, "__dict__") else None


def _user_functions(module: nn.Module) -> tuple[FunctionType, ...]:
    """Return the methods that the user has written for a module and its layers, without constructors."""
    classes = dict.fromkeys(kind for part in module.modules() for kind in type(part).__mro__)
    methods = (each for kind in classes for name, each in vars(kind).items() if name != "__init__")
    return tuple(each for each in methods if isinstance(each, FunctionType) and is_user_code(each.__code__.co_filename))
