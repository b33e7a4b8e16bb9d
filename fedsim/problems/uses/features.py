"""Reads the features of a torch module: what it computes before its outputs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import starmap
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import plain
from fedsim.problems.base import Problem
from fedsim.problems.evaluating.example_sets import Batching
from fedsim.problems.evaluating.measuring import within_memory
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.head import head_names
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import client_batch, evaluator_of, gradients_of
from fedsim.problems.torch_modules.layer_state import evaluation_without_trace
from fedsim.problems.torch_modules.modules import evaluation_mode
from fedsim.problems.torch_modules.scripted import is_scripted


class FeatureLayer(NamedTuple):
    """The submodule whose input or output the features are."""

    name: str
    is_input: bool = False
    skips_dropout: bool = False
    """Whether they are read as they would be without the dropout from which they come."""


_DROPOUTS = (
    functional.dropout, functional.dropout1d, functional.dropout2d, functional.dropout3d, functional.alpha_dropout,
    functional.feature_alpha_dropout, torch.dropout, torch.dropout_, torch.feature_dropout, torch.feature_dropout_,
    torch.alpha_dropout, torch.alpha_dropout_, torch.feature_alpha_dropout, torch.feature_alpha_dropout_,
)  # fmt: skip


class _Dropouts(TorchFunctionMode):
    """A context that records how to compute the results of dropout without it.

    It follows them through operations on one tensor, such as activations, pooling and reshaping. Dropout before an
    operation on several tensors, such as a layer with weights, belongs to the body of the model and stays.
    """

    def __init__(self) -> None:
        super().__init__()
        self.without: dict[int, tuple[Tensor, Callable[[], Tensor]]] = {}
        """By id: the tensor, so that no other gets its id, and the function that computes it without dropout."""

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        x, rest = args[0] if args else None, args[1:]
        earlier = self.without[id(x)][1] if id(x) in self.without else None
        compute: Callable[[], Tensor] | None = None
        if func in _DROPOUTS and x is not None:
            is_active = rest[0] if rest else kwargs.get("p")
            compute = earlier or (x.clone().clone if is_active else None)  # copies, as operations may work in place
        elif earlier and not any(isinstance(each, Tensor) for each in (*rest, *kwargs.values())):
            compute = partial(_apply, func, earlier, rest, kwargs)
        result = func(*args, **kwargs)
        if compute and isinstance(result, Tensor):
            self.without[id(result)] = result, compute
        else:
            self.without.pop(id(result), None)
        return result


def _apply(func: Callable[..., Tensor], x: Callable[[], Tensor], args: Any, kwargs: Any) -> Tensor:
    return func(x(), *args, **kwargs)


_HEADS: WeakKeyDictionary[nn.Module, FeatureLayer | None] = WeakKeyDictionary()
"""Results of :func:`before_head`, because following a forward pass takes longer than a local step."""


def before_head(problem: Supervised) -> FeatureLayer | None:
    """Return where the input of the head can be read; None if the head is not found."""
    module = gradients_of(problem).flat.module
    if module not in _HEADS:
        with evaluation_without_trace(module):
            _HEADS[module] = _find_head(module, _trial_batch(problem))
    return _HEADS[module]


def _find_head(module: nn.Module, batch: Batch) -> FeatureLayer | None:
    names = head_names(module, batch)
    if not names:
        return None
    head = {id(each) for name, each in module.named_parameters() if name in names}
    calls: list[tuple[str, nn.Module]] = []  # the submodules with parameters, the last call first

    def record(name: str, part: nn.Module, *_: Any) -> None:
        calls.insert(0, (name, part))

    with ExitStack() as hooks:
        for name, part in module.named_modules():
            if next(part.parameters(), None) is not None and not is_scripted(part):
                hooks.enter_context(part.register_forward_hook(partial(record, name)))
        batch.outputs(module)
    for name, part in calls:
        has_matrix = any(id(each) in head and each.ndim > 1 for each in part.parameters(recurse=False))
        is_layer = next(part.children(), None) is None
        if has_matrix and is_layer and not isinstance(part, nn.Embedding):
            return FeatureLayer(name, is_input=True)
    # The head is no submodule, for example a product with the embeddings: take the last submodule before it.
    return next((FeatureLayer(name) for name, part in calls if head.isdisjoint(map(id, part.parameters()))), None)


def _trial_batch(problem: Supervised) -> Batch:
    client = int(problem.samples.argmax())
    return problem.batch_of(client, torch.arange(min(2, int(problem.samples[client]))), 0)


def feature_layer(problem: Supervised, layer: str | None, setting: str = "layer") -> FeatureLayer:
    """Return where to read the output of the submodule ``layer``, or for None the input of the head.

    Raises:
        ConfigError: if there is no such submodule, or the head is not found; the message names ``setting``.
    """
    module = gradients_of(problem).flat.module
    if layer is None:
        if (found := before_head(problem)) is not None:
            return found
        reason = f"{setting}=null: cannot find the input of the head of {type(module).__name__}"
    else:
        part = next((part for name, part in module.named_modules(remove_duplicate=False) if name == layer), None)
        if is_scripted(part):
            raise ConfigError(f"{setting}={layer}: features cannot be read in TorchScript; pass the plain module")
        if part is not None:
            return FeatureLayer(layer)
        reason = f"{setting}={layer}: the model has no such layer"
    names = [name for name, _ in module.named_modules() if name]
    if len(names) > 12:
        names = ["...", *names[-12:]]
    raise ConfigError(f"{reason}; take one of {', '.join(names) or 'its submodules'}")


@contextmanager
def reading(module: nn.Module, layers: set[FeatureLayer]) -> Iterator[dict[FeatureLayer, Tensor]]:
    """A context with a dict, into which forward passes write the features of ``layers``, each from its last call.

    A layer that skips dropout gets no entry if its features do not come from dropout.
    """
    found: dict[FeatureLayer, Tensor] = {}
    dropouts = _Dropouts()

    def store(layer: FeatureLayer, _: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        value = (*args, *kwargs.values()) if layer.is_input else output
        while isinstance(value, (tuple, list, dict)) and value:  # such as the outputs and states of an LSTM
            value = next(iter(value.values() if isinstance(value, dict) else value))
        if layer.skips_dropout:
            value = dropouts.without[id(value)][1]() if id(value) in dropouts.without else None
            found.pop(layer, None)
        if isinstance(value, Tensor):
            found[layer] = plain(value if layer.is_input else value.clone())  # the next layer may work in place

    with ExitStack() as hooks:
        if any(layer.skips_dropout for layer in layers):
            hooks.enter_context(dropouts)
        for layer in layers:
            hook: Callable[..., None] = partial(store, layer)
            hooks.enter_context(module.get_submodule(layer.name).register_forward_hook(hook, with_kwargs=True))
        yield found


def features_of(problem: Problem, x: Tensor, client: int, layer: str | None) -> tuple[Tensor, Tensor]:
    """Return the result of :meth:`Context.features` for one client with the model ``x``."""
    if not isinstance(problem, Supervised):
        raise ConfigError(f"problem: {type(problem).__name__} has no torch module with features; take classification")
    module, flat = problem.loaded_module(x), gradients_of(problem).flat
    place, positions = feature_layer(problem, layer), torch.arange(int(problem.samples[client]))

    def computed(batching: Batching) -> list[tuple[Tensor, Tensor]]:
        batches: Iterable[Batch]
        if len(positions):
            pairs = (client_batch(problem, client, each) for each in torch.split(positions, batching.size))
            batches = starmap(flat.batch, pairs)
        else:  # it gets tensors without rows, whose other sizes another client's batch shows
            batches = [_trial_batch(problem)]
        parts = []
        for batch in batches:
            with reading(module, {place}) as found:
                batch.outputs(module)
            if place not in found:
                raise ConfigError(f"layer={layer}: the model does not call this layer, or it returns no tensor")
            parts.append((found[place].reshape(len(batch), -1), plain(batch.targets)))
        return parts

    evaluator = evaluator_of(problem)
    with evaluation_mode(module):
        parts = within_memory(computed, Batching(evaluator.at_once, evaluator.limit, may_sort=False))
    features, targets = (torch.cat(each)[: len(positions)] for each in zip(*parts, strict=True))
    return features, targets


def check_features(problem: Problem, layer: str | None, setting: str) -> int:
    """Check that a loss of the features of a layer can train the model; for :meth:`LocalSGD.prepare`.

    Args:
        problem: the prepared problem.
        layer: the argument of :meth:`ModelOnBatch.features`.
        setting: name of the setting with ``layer``, for error messages.

    Returns:
        The number of features of an example; 0 for a problem that trains nothing.

    Raises:
        ConfigError: if the model has no such features, or no trained parameters before them.
    """
    if not problem.trains:
        return 0
    if not isinstance(problem, Supervised):
        raise ConfigError(f"problem: {type(problem).__name__} has no torch module with features; take classification")
    module, place = gradients_of(problem).flat.module, feature_layer(problem, layer, setting)
    given = f"{setting}={'null' if layer is None else layer}"
    with evaluation_without_trace(module), torch.enable_grad(), reading(module, {place}) as found:
        _trial_batch(problem).outputs(module)
    if place not in found:
        raise ConfigError(f"{given}: the model does not call this layer, or it returns no tensor; take another one")
    if not found[place].requires_grad:
        raise ConfigError(
            f"{given}: no trained parameter comes before these features, so their loss has no effect; take a later "
            "layer, or a model that trains hidden layers, such as model=mlp"
        )
    return found[place][0].numel()
