"""Finds the head of a torch module: the layer that makes its output.

The order in which a module declares its layers does not tell this, so the operations of one forward pass are followed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from fedsim.data.batches import tensors_in
from fedsim.problems.gradients.batch import Batch

PRODUCTS = ("linear", "bilinear", "matmul", "rmatmul", "mm", "mv", "addmm", "einsum", "conv1d", "conv2d", "conv3d")
"""Operations that make a layer of their weights, also if these have a single row."""

CONVERSIONS = ("to", "type_as", "expand_as", "view_as", "reshape_as")
"""Operations whose result has only the values of the first argument."""


def head_names(module: nn.Module, x: Tensor | Batch) -> set[str]:
    """Return the names of the parameters of the last layer with a weight matrix, and of all parameters after it.

    Parameters after it are, for example, those of a final normalisation, or a temperature. If the output combines
    several layers, all of them count. Tied weights have their name in ``named_parameters()``. The result is empty if
    the operations cannot be followed, as in TorchScript.

    Args:
        module: the model. It is called once, in its current mode.
        x: some examples ``[n, ...]``, or a batch.
    """
    with _Flow(module, x.inputs if isinstance(x, Batch) else x) as flow:
        origin = flow.origin(x.outputs(module) if isinstance(x, Batch) else module(x))
    return set(origin.names) if origin.from_examples else set()


class _Origin(NamedTuple):
    """From what a tensor was computed."""

    from_examples: bool = False
    names: frozenset[str] = frozenset()
    """If ``from_examples``, the head of the part of the model up to this tensor; else all parameters that it uses."""


class _Flow(TorchFunctionMode):
    """A context that records the :class:`_Origin` of every tensor that is computed."""

    def __init__(self, module: nn.Module, inputs: Any) -> None:
        super().__init__()
        parameters = dict(module.named_parameters())
        self._matrices = {name for name, each in parameters.items() if sum(size > 1 for size in each.shape) > 1}
        # The tensors are kept, so that no other tensor gets the same id.
        self._known: dict[int, tuple[Tensor, _Origin]] = {
            id(x): (x, _Origin(from_examples=True)) for x in tensors_in(inputs)
        }
        self._known |= {id(each): (each, _Origin(names=frozenset([name]))) for name, each in parameters.items()}

    def origin(self, tensor: Tensor) -> _Origin:
        """Return the origin of a tensor; an empty one for constants."""
        return self._known[id(tensor)][1] if id(tensor) in self._known else _Origin()

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        operation = getattr(func, "__name__", "").strip("_")
        if operation.startswith("new_") or operation.endswith("_like"):
            return result
        origins = [self.origin(each) for each in _tensors(args[:1] if operation in CONVERSIONS else (args, kwargs))]
        weights = frozenset(name for each in origins if not each.from_examples for name in each.names)
        earlier = frozenset(name for each in origins if each.from_examples for name in each.names)
        is_layer = weights if operation in PRODUCTS else weights & self._matrices and "norm" not in operation
        origin = _Origin(any(each.from_examples for each in origins), weights if is_layer else weights | earlier)
        for each in _tensors(args[0] if operation == "setitem" else result):
            self._known[id(each)] = each, origin
        return result


def _tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested tuples, lists and dicts."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, (tuple, list, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _tensors(each)
