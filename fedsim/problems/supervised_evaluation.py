"""Evaluates the models of a supervised problem: in batches, shared among threads and workers, or on a GPU."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.core.gpu import reproducible
from fedsim.core.randomness import has_drawn
from fedsim.data.batches import moved
from fedsim.data.examples import Examples
from fedsim.problems.base import ModelMetric
from fedsim.problems.client_split import ClientSplit
from fedsim.problems.evaluating.evaluation_batches import BatchLimit, batch_rows, read_batches
from fedsim.problems.evaluating.evaluator import (
    Assistance,
    ForwardCost,
    forwards_in_threads,
    has_only_known_layers,
    layers_forward,
)
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.kept_features import FrozenBackbone
from fedsim.problems.gradients.layers import (
    ManualLayer,
)
from fedsim.problems.labelled import CLIENTS_AT_ONCE, LabelledProblem
from fedsim.problems.scoring.label_fit import LabelFit
from fedsim.problems.scoring.measures import (
    Measure,
    Measured,
    MeasureFunction,
    finished,
    measure_batches,
)
from fedsim.problems.scoring.metrics import METRICS
from fedsim.problems.torch_modules.calls import Forward, ModuleCall
from fedsim.problems.torch_modules.modules import (
    evaluation_mode,
)

__all__: list[str] = []

_Forwards = Callable[[Iterable[tuple[Any, Tensor]]], Iterable[Forward]]
"""Computes the forward pass of each batch of an evaluation."""


class SupervisedEvaluation(LabelledProblem):
    """The evaluations of :class:`~fedsim.problems.supervised.Supervised`, which sets the attributes."""

    _label_fit = LabelFit()
    _flat: FlatModule
    """The module. Its trained parameters and running statistics are views of one flat vector."""
    _limit: BatchLimit
    """How many examples fit into a batch of an evaluation."""
    _cost: ForwardCost
    _frozen: FrozenBackbone | None = None
    """The backbone, if the module has frozen weights."""
    _assistance = Assistance()
    """What the pool of the latest run contributes to evaluations."""
    _split: ClientSplit
    """Which examples each client holds out."""
    _exact_y: Tensor | None = None
    """``train_y`` for evaluations, if its numbers are rounded for a model in half precision."""
    _loss: Measure
    _model_metrics: dict[str, ModelMetric]
    _has_personal_models: bool
    loss: str | MeasureFunction
    targets: str
    train_y: Tensor
    val_y: Tensor
    test_y: Tensor

    @property
    @abstractmethod
    def call(self) -> ModuleCall: ...

    @abstractmethod
    def measures(self) -> dict[str, Measure]: ...

    @abstractmethod
    def part_rows(self, clients: NDArray[np.int64], part: str) -> Tensor: ...

    @abstractmethod
    def _at_once(self) -> int: ...

    @abstractmethod
    def _batch(self, client: int, batch: Tensor | None, seed: int | None = None) -> tuple[Any, Tensor]: ...

    @abstractmethod
    def _flat_on(self, device: torch.device) -> FlatModule: ...

    @abstractmethod
    def _gather(self, rows: Tensor, seed: int = 0) -> tuple[Any, Tensor]: ...

    @abstractmethod
    def _load(self, x: Tensor) -> None: ...

    @abstractmethod
    def _manual_layers(self) -> list[ManualLayer] | None: ...

    @abstractmethod
    def rows(self, client: int) -> Tensor: ...

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss`` and all metrics on the test set, and on the validation examples with the prefix ``val_``."""
        in_process, workers = partial(self._measure_sets, self._forwards()), self._assistance.workers
        with self._evaluating(x):
            shares = [in_process()] if workers is None else workers(x, in_process)
            metrics = {
                prefix + name: float(value)
                for prefix, (_, targets) in self._sets().items()
                for name, (value,) in finished(
                    self._evaluated_measures(), [each[prefix] for each in shares], [len(targets)]
                ).items()
            }
            examples = self.test_x, self.test_y
            if self._model_metrics and isinstance(self.test_x, Examples):  # such metrics take all examples at once
                examples = self.test_x.read(torch.arange(len(self.test_x)))
            added = {
                name: each(self._predict, self._input_gradient, *examples) for name, each in self._model_metrics.items()
            }
        return metrics | added

    @override
    def _evaluate_with(self, assistance: Assistance) -> None:
        self._assistance = assistance

    def _evaluated(self) -> FlatModule:
        """The module that computes evaluations: on the GPU if the pool has one."""
        if self._assistance.device is None or self._flat.values.device.type != "cpu":
            return self._flat
        if not self._assistance.on_gpu:
            self._assistance.on_gpu.append(self._flat_on(self._assistance.device))
        flat: FlatModule = self._assistance.on_gpu[0]
        return flat

    def _forward(self, inputs: Any, targets: Tensor) -> Forward:
        """One forward pass in :meth:`_evaluating`. Its results are on the device of the evaluation."""
        flat = self._evaluated()
        if flat is not self._flat:
            inputs, targets = moved((inputs, targets), flat.values.device)
        return flat.call(flat.module, inputs, targets)

    def _sets(self) -> dict[str, tuple[Any, Tensor]]:
        """The examples and targets that :meth:`evaluate` takes, by the prefix of their metrics."""
        return {"": (self.test_x, self.test_y)} | ({"val_": (self.val_x, self.val_y)} if len(self.val_y) else {})

    def _measure_sets(self, forwards: _Forwards, share: int = 0, shares: int = 1) -> dict[str, Measured]:
        """Measure the loaded model on one of some equal shares of the batches of each of the :meth:`_sets`."""
        measures = self._evaluated_measures()
        return {
            prefix: measure_batches(measures, forwards(self._batches(inputs, targets, share, shares)), [len(targets)])
            for prefix, (inputs, targets) in self._sets().items()
        }

    def _measure_share(self, x: Tensor, share: int, shares: int) -> dict[str, Measured] | None:
        """A worker's part of :meth:`evaluate`; None if a batch has drawn numbers or changed weights for the next."""
        forwards = self._forwards()
        with self._evaluating(x):
            before = self._flat.values.clone()
            measured = self._measure_sets(forwards, share, shares)
            is_unchanged = self._flat._is_bound() and self._flat.values.equal(before)
            return measured if is_unchanged and not has_drawn(0, x.device) else None

    def _forwards(self) -> _Forwards:
        """The fastest way to compute forward passes in :meth:`_evaluating`. The module must be in training mode now."""
        module: Any = self._flat.module
        call, values = self.call, self._evaluated().values
        if self._frozen is not None and self._frozen.in_evaluation is not None:
            return partial(starmap, partial(self._frozen.evaluate, self._evaluated()))
        layers = self._manual_layers() if values.dtype is torch.float32 else None
        if values.device.type != "cpu" or (layers is None and not has_only_known_layers(module)):
            return partial(starmap, self._forward)
        if layers is not None and any(len(shape) == 4 for shape in self._flat.layout.shapes):  # convolutions
            module = layers_forward(self._assistance.kernel(layers), self._flat.layout.split(values))
            call = ModuleCall()
        return lambda batches: forwards_in_threads(module, call, batches, self._assistance.threads, self._cost)

    @override
    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        if not self._loss.by_example:
            raise ConfigError(f"problem.loss={self._loss.name}: gives no loss of single examples, but one of a batch")
        at_once = 1 if self.call.own_loss else self._at_once()  # the module's loss is a mean over its batch
        if isinstance(self.train_x, Examples):
            rows = self.rows(client) if batch is None else self.rows(client)[batch]
            batches = read_batches(self._gather, rows, self._limit._replace(examples=at_once))
        else:
            batches = zip(*(torch.split(each, at_once) for each in self._batch(client, batch)), strict=True)
        with self._evaluating(x):
            forwards = starmap(self._forward, batches)
            losses: list[Tensor] = [
                self._loss.precisely(each.outputs, each.targets) if each.loss is None else each.loss.reshape(1)
                for each in forwards
            ]
        return torch.cat(losses).to(x.device)

    @override
    def add_metric(self, name: str, metric: ModelMetric) -> None:
        if self.targets == "numbers":
            super().add_metric(name, metric)  # raises ConfigError
        if isinstance(self.test_x, Examples) and not isinstance(self.test_x.read(self.test_x.some_rows())[0], Tensor):
            raise ConfigError(f"{self.test_x.name}: has several inputs, but the metric {name} needs one tensor")
        self._model_metrics[name] = metric

    def _predict(self, inputs: Tensor) -> Any:
        """The outputs of the loaded model for examples ``[n, ...]``, whose targets are not known."""
        flat = self._evaluated()
        batch = moved((inputs, self.train_y[[0] * len(inputs)]), flat.values.device)
        return moved(replace(flat.call, own_loss=False)(flat.module, *batch).outputs, inputs.device)

    def _input_gradient(self, inputs: Tensor, targets: Tensor, flat: FlatModule | None = None) -> Tensor:
        """The gradient ``[n, ...]`` of the loss with respect to examples ``inputs``; by default in an evaluation."""
        flat = flat or self._evaluated()
        with torch.enable_grad():
            inputs = inputs.detach().requires_grad_()
            outputs, targets, loss, _ = flat.call(flat.module, *moved((inputs, targets), flat.values.device))
            total = self._loss(outputs, targets).sum() if loss is None else loss * len(targets)
            (gradient,) = torch.autograd.grad(total, inputs)
        return gradient.detach()

    def _evaluated_measures(self) -> dict[str, Measure]:
        """The :meth:`measures` for the module's outputs, which may be no logits if the loss is the user's."""
        fitted = {name: self._label_fit.metric(each) for name, each in self.measures().items() if name != "loss"}
        return {
            name: fitted[name].of_logits(self.to_predictions)
            if callable(self.loss) and each in METRICS.values()
            else fitted.get(name, each)
            for name, each in self.measures().items()
        }

    def _batch_size(self) -> int:
        """The number of examples in a batch of :meth:`evaluate` and :meth:`evaluate_clients`, unless they are lazy."""
        is_on_cpu = self._assistance.device is None and self._flat.values.device.type == "cpu"
        return self._cost.batch_size(self._at_once()) if is_on_cpu else self._at_once()

    def _batches(
        self, inputs: Tensor | Examples, targets: Tensor, share: int = 0, shares: int = 1
    ) -> Iterable[tuple[Any, Tensor]]:
        """The batches in which examples are evaluated; or one of some equal shares of these batches."""

        def of_share(batches: Sequence[Any]) -> Sequence[Any]:
            return batches[len(batches) * share // shares : len(batches) * (share + 1) // shares]

        if not isinstance(inputs, Examples):
            size = self._batch_size()
            return of_share(list(zip(torch.split(inputs, size), torch.split(targets, size), strict=True)))
        # A user's metric of all outputs may rely on their order.
        may_sort = all(each.by_example or each in METRICS.values() for each in self.measures().values())
        parts = of_share(batch_rows(inputs, self._limit, may_sort))
        return (batch for rows in parts for batch in read_batches(inputs.read, rows, self._limit))

    def _held_out_batches(self, rows: Tensor, sizes: list[int]) -> Iterator[tuple[Any, Tensor]]:
        """The batches in which rows of the training set are evaluated, which belong to clients with these ``sizes``."""
        # Padding, random transformations and the module's loss depend on the whole batch, so clients get their own.
        is_separate = isinstance(self.train_x, Examples) or self.call.own_loss
        for part in torch.split(rows, sizes) if is_separate else [rows]:
            if isinstance(self.train_x, Examples):
                yield from read_batches(self.train_x.read, part, self._limit)
            else:
                yield from map(self._held_out, torch.split(part, self._batch_size()))

    @override
    def evaluate_clients(self, x: Tensor, clients: NDArray[np.int64], part: str) -> dict[str, NDArray[np.float64]]:
        columns = {name: np.full(len(clients), np.nan) for name in self.measures()}
        with_examples = np.flatnonzero(self._split.held_out[part][clients])
        measures, forwards = self._evaluated_measures(), self._forwards()
        with self._evaluating(x):
            for start in range(0, len(with_examples), CLIENTS_AT_ONCE):
                positions = with_examples[start : start + CLIENTS_AT_ONCE]
                sizes = self._split.held_out[part][clients[positions]].tolist()
                rows = self.part_rows(clients[positions], part)
                measured = measure_batches(measures, forwards(self._held_out_batches(rows, sizes)), sizes)
                for name, values in finished(measures, [measured], sizes).items():
                    columns[name][positions] = values
            if self._has_personal_models and part == "test":  # otherwise evaluate() computes the added metrics
                for name, metric in self._model_metrics.items():
                    columns[name] = np.full(len(clients), np.nan)
                    for position in with_examples:
                        examples = self._gather(self.part_rows(clients[[position]], part))
                        columns[name][position] = metric(self._predict, self._input_gradient, *examples)
        return columns

    @contextmanager
    def _evaluating(self, x: Tensor) -> Iterator[nn.Module]:
        """Load the model ``x``, and return the module, which is in evaluation mode during the block."""
        self._load(x)
        flat = self._evaluated()
        if flat is not self._flat:
            flat.values.copy_(self._flat.values)
            flat.bind(flat.values)
        with evaluation_mode(flat.module), reproducible(flat.values.device):
            yield flat.module

    def _held_out(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """As :meth:`_gather` for evaluations, with targets that are not rounded."""
        inputs, targets = self._gather(rows)
        return inputs, targets if self._exact_y is None else self._exact_y[rows]
