"""Finds the private parameters of a torch module, such as its head: the layer that makes its output.

The order in which a module declares its layers does not tell this, so the operations of one forward pass are followed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.batching.batches import tensors_in
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.sharing import declared_last
from fedsim.problems.torch_modules.layer_state import evaluation_without_trace

PRODUCTS = ("linear", "bilinear", "matmul", "rmatmul", "mm", "mv", "addmm", "einsum", "conv1d", "conv2d", "conv3d")
"""Operations that make a layer of their weights, also if these have a single row."""

CONVERSIONS = ("to", "type_as", "expand_as", "view_as", "reshape_as")
"""Operations whose result has only the values of the first argument."""


def private_parameters(module: nn.Module, private: str, examples: Tensor | None = None) -> set[str]:
    """Return the names of the trained parameters that clients do not send.

    Args:
        module: the model.
        private: ``none``; ``head`` for the layer that makes the output; ``norms`` for all normalisation layers; or a
            pattern for the names of parameters or of modules, such as ``body.*``.
        examples: some examples ``[n, ...]``, to find the head. Without them, it is the layer that is declared last.

    Raises:
        ConfigError: if the pattern matches no parameter, or there are no such layers.
    """
    layer_of = {name: name.rpartition(".")[0] for name, each in module.named_parameters() if each.requires_grad}
    if private == "none":
        return set()
    if private == "head":
        names = _head(module, examples) & layer_of.keys()
    elif private == "norms":
        names = {
            name for name, layer in layer_of.items() if "norm" in type(module.get_submodule(layer)).__name__.lower()
        }
    else:
        names = {name for name in layer_of if fnmatchcase(name, private) or fnmatchcase(name, f"{private}.*")}
    if not names:
        raise ConfigError(f"problem.private={private}: matches no parameter, the model trains {', '.join(layer_of)}")
    return names


def _head(module: nn.Module, examples: Tensor | None) -> set[str]:
    """Return the names of the parameters of the head, including frozen ones."""
    if examples is not None:
        with evaluation_without_trace(module):
            if names := head_names(module, examples):
                return names
    last_layer, names = declared_last(module)
    if examples is not None:
        warn_once(
            f"problem.private=head: cannot follow the forward pass of {type(module).__name__}, and takes the layer "
            f"that is declared last, '{last_layer}'; for another layer, set problem.private to its name"
        )
    return names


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
