"""Records the models and metrics of a simulated Flower server app.

Flower does not report when a server app has a new model. But most apps use a strategy of Flower, and a few methods of
these strategies return each new model and its metrics. :class:`AppModels` wraps these methods while the app runs, and
records what they return. In an app without a strategy, the model is the first array record that the app sends to its
clients.

Each new model becomes a new version of the run's model. The table ``metrics`` has a row for each version, with all
metrics that the app reports before the next version.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Message
from flwr.common import Parameters
from flwr.server.strategy import Strategy as OlderStrategy
from flwr.serverapp.strategy import Result, Strategy
from torch import Tensor
from typing_extensions import override

from fedsim.core.records.log import METRIC_COLUMNS
from fedsim.core.vectors import Layout
from fedsim.federation import Reply
from fedsim.flower import internals
from fedsim.flower.simulated.clients import array_items, first_arrays
from fedsim.simulation.engine import Simulation

METRIC_PREFIXES = {
    "aggregate_train": "train_",
    "aggregate_fit": "train_",
    "aggregate_evaluate": "client_",
    "initialize_parameters": "",
    "evaluate": "",
}
"""The methods of Flower's strategies, older ones included, that return models or metrics.

The values are the prefixes of their metrics in the run's records: ``train_`` for metrics that clients report after
training, ``client_`` for those that clients report after evaluation, none for those of the server.
"""


class AppModels:
    """Publishes the models of a server app as versions of the run's model, and records its metrics.

    Args:
        sim: the run.
        every: write a row of ``metrics`` for every so many models, and for the last model; 0 for no rows.
    """

    def __init__(self, sim: Simulation, every: int) -> None:
        self.sim, self.every = sim, every
        self.unused: list[Reply] = []
        """The replies that the app has received since its last new model."""
        self.rounds = 0
        """The number of completed rounds."""
        self._progress = sim.evaluation.progress()
        """The first values of the current model's row."""
        self._metrics: dict[str, float] = {}
        """The metrics of the current model that the app has reported so far."""
        self._strategy_returns_models = False
        """Whether a strategy is running that started with a model of the app. Then its methods return all further
        models, and models in messages are ignored."""
        self._in_wrapped_call = False
        """Whether a wrapped method is running. Calls of other wrapped methods within it are not recorded."""

    @contextmanager
    def recorded(self) -> Iterator[None]:
        """Within the block, record the models and metrics that the methods of Flower's strategies return.

        The look-up of attributes is replaced instead of the methods, because apps may override the methods.
        """

        def get_attribute(strategy: Any, name: str) -> Any:
            attribute = object.__getattribute__(strategy, name)
            if name == "start":
                return partial(self._call_start, attribute)
            # Not `isinstance`, which may look up an attribute of the strategy, and would so call this function again.
            base = OlderStrategy if issubclass(type(strategy), OlderStrategy) else Strategy
            if name in METRIC_PREFIXES and hasattr(base, name):
                return partial(self._call, attribute, METRIC_PREFIXES[name])
            return attribute

        with (
            internals.replaced("members_of_strategy", get_attribute),
            internals.replaced("members_of_older_strategy", get_attribute),
        ):
            yield

    def _call_start(self, start: Callable[..., Result], *args: Any, **kwargs: Any) -> Result:
        """Call the method ``start`` of a strategy, which runs all rounds, and return its result.

        If its arguments contain the first model, this model is published. If they contain a function that evaluates
        models, the metrics that the function returns are recorded.
        """
        bound = inspect.signature(start).bind(*args, **kwargs)
        # If the app overrides `start` with a **parameter, these arguments are in the dict of this parameter.
        dicts = [each for each in bound.arguments.values() if type(each) is dict]
        has_first_model = False
        for arguments in (bound.arguments, *dicts):
            if arguments.get("evaluate_fn") is not None:
                arguments["evaluate_fn"] = partial(self._call, arguments["evaluate_fn"], "")
            if isinstance(arguments.get("initial_arrays"), ArrayRecord):
                self.publish(arguments["initial_arrays"])
                has_first_model = True
        with self._observing(has_first_model, self._in_wrapped_call):
            return start(*bound.args, **bound.kwargs)

    def _call(self, method: Callable[..., Any], prefix: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method and return its result. Record the models and metrics in the result.

        The names of these metrics in the run's records begin with ``prefix``.
        """
        if self._in_wrapped_call:
            return method(*args, **kwargs)
        with self._observing(self._strategy_returns_models, True):
            returned = method(*args, **kwargs)
        for each in returned if isinstance(returned, tuple) else (returned,):
            if isinstance(each, Parameters):
                self.publish(internals.recorddict_compat.parameters_to_arrayrecord(each, keep_input=True))
            elif isinstance(each, ArrayRecord):
                self.publish(each)
            elif isinstance(each, Mapping):
                self._report(each, prefix)
            elif isinstance(each, Real):
                self._report({"loss": each}, prefix)
        return returned

    def publish_sent(self, messages: Sequence[Message]) -> None:
        """Publish the model in messages that the app sends, unless the methods of a strategy return the models."""
        if self._strategy_returns_models:
            return
        first = next((each for each in messages if not each.metadata.message_type.startswith("query")), None)
        model = None if first is None else first_arrays(first)
        if model is not None:
            self.publish(model)

    def publish(self, arrays: ArrayRecord) -> None:
        """Make ``arrays`` the run's model, as a new version if updates were used. Ignore them if they are no change."""
        sim, (layout, vector) = self.sim, as_vector(arrays)
        if layout == sim.layout and vector.equal(sim.current):
            return
        used: list[Reply] = []
        if sim.layout.names:  # not the first model
            used, self.unused = self.unused, []
        self._publish(layout, vector, used)
        if used:
            self.rounds += 1
            self.begin_row(self.progress(), {})

    def publish_step(self, arrays: ArrayRecord, used: Sequence[Reply]) -> None:
        """Make ``arrays`` the run's model, which was computed from the replies ``used``. This ends no round."""
        self._publish(*as_vector(arrays), used)

    def _publish(self, layout: Layout, vector: Tensor, used: Sequence[Reply]) -> None:
        sim = self.sim
        floats = (each for each in layout.split(vector).values() if each.is_floating_point())
        if not all(each.isfinite().all() for each in floats):
            sim.warn(f"the model has non-finite values at {sim.now:.6g} s", "models with non-finite values")
        sim.layout = sim.problem.layout = layout
        if used:
            sim.publish(vector, used=used)
        else:  # the version stays the same
            sim.current = vector

    def told(self) -> AbstractContextManager[None]:
        """Within the block, record nothing by observing the app: the caller reports its models, rounds and metrics."""
        return self._observing(True, True)

    @contextmanager
    def _observing(self, strategy_returns_models: bool, in_wrapped_call: bool) -> Iterator[None]:
        before = self._strategy_returns_models, self._in_wrapped_call
        self._strategy_returns_models, self._in_wrapped_call = strategy_returns_models, in_wrapped_call
        try:
            yield
        finally:
            self._strategy_returns_models, self._in_wrapped_call = before

    def progress(self) -> tuple[Any, ...]:
        """Return the first values of a row for the current model."""
        version, _, *others = self.sim.evaluation.progress()
        return version, self.rounds, *others  # the grid counts a round only when the next one begins

    def begin_row(self, progress: tuple[Any, ...], metrics: Mapping[str, float]) -> None:
        """Write the current row, and begin that of a later round. For the same round, only add the metrics."""
        if progress[1] != self._progress[1]:
            self._write_row(last=False)
            self._progress, self._metrics = progress, {}
        self._metrics |= metrics

    def _report(self, metrics: Mapping[str, Any], prefix: str) -> None:
        """Add metrics to the row of the current model."""
        self._metrics |= metric_columns(metrics, prefix)

    def _write_row(self, last: bool) -> None:
        """Write the row of the current model, if the row is due or ``last`` is True."""
        if self.every and (last or self._progress[1] % self.every == 0):
            self.sim.evaluation.add_row(self._progress, self._metrics)

    def close(self) -> None:
        """Write the last row. Replies that the app has received since its last model count as applied."""
        self.sim.tasks.apply(self.unused, self.sim.version)
        self._write_row(last=True)


def metric_columns(metrics: Mapping[str, Any], prefix: str) -> dict[str, float]:
    """Return the metrics of an app as columns of the table ``metrics``, whose names begin with ``prefix``."""
    columns: dict[str, float] = {}
    for name, value in metrics.items():
        if isinstance(value, list):
            columns |= metric_columns({f"{name}_{position}": each for position, each in enumerate(value)}, prefix)
        elif isinstance(value, Real):  # older strategies may report text, too
            column = name if name.startswith(prefix) else prefix + name
            columns[f"app_{column}" if column in METRIC_COLUMNS else column] = float(value)
    return columns


# ---- Models as vectors of bytes ----------------------------------------------------------------------------

TORCH_DTYPES = {
    name: getattr(torch, name)
    for name in ("float16", "float32", "float64", "int8", "int16", "int32", "int64", "uint8", "bool")
}
"""Torch's dtype for each NumPy dtype that a safetensors file can hold."""


@dataclass(frozen=True)
class ByteLayout(Layout):
    """The layout of a vector of ``size`` bytes that consists of arrays with different dtypes.

    Other models of fedsim are vectors with one floating-point dtype, but an app may mix dtypes.
    """

    dtypes: tuple[torch.dtype, ...] = ()
    """The dtype of each array."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", sum(self._lengths()))

    def _lengths(self) -> list[int]:
        """Return the number of bytes of each array."""
        return [math.prod(shape) * dtype.itemsize for shape, dtype in zip(self.shapes, self.dtypes, strict=True)]

    @override
    def split(self, vector: Tensor) -> dict[str, Tensor]:
        arrays = zip(self.names, self.shapes, self.dtypes, torch.split(vector, self._lengths()), strict=True)
        # A view with another dtype must begin at a multiple of the dtype's size, so each part is copied first.
        return {name: part.clone().view(dtype).view(shape) for name, shape, dtype, part in arrays}


def as_vector(record: ArrayRecord) -> tuple[ByteLayout, Tensor]:
    """Return all arrays of a record as one vector of bytes, with its layout.

    Arrays whose dtype does not exist in torch keep their serialised form.
    """
    arrays = {}
    for name, array in record.items():
        items = array_items(array)
        arrays[str(name)] = items if str(items.dtype) in TORCH_DTYPES else np.frombuffer(array.data, dtype=np.uint8)
    shapes = tuple(tuple(each.shape) for each in arrays.values())
    dtypes = tuple(TORCH_DTYPES[str(each.dtype)] for each in arrays.values())
    content = bytearray(b"".join(np.ascontiguousarray(each).tobytes() for each in arrays.values()))
    vector = torch.from_numpy(np.frombuffer(content, dtype=np.uint8))
    return ByteLayout(tuple(arrays), shapes, torch.uint8, dtypes=dtypes), vector
