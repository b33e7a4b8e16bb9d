"""Problems: the data, the model and the loss of a run. Together they define the objective that the clients minimise.

A problem is prepared once per run. Then workers call :meth:`Problem.gradient` for every local step of a client, and the
simulation calls :meth:`Problem.evaluate` for the metrics of the server's model. Models are flat vectors: the server's
model has ``d`` parameters, whose names and shapes are in the problem's ``layout``.

:class:`Problem` is the interface, :class:`ScheduleOnly` a problem without training, and :class:`LabelledProblem` the
base of problems that load a data set. The modules of this package add classification, regression and convex problems.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from typing_extensions import override

from fedsim.client import ConvexBound, ExampleChange
from fedsim.core.checks import ConfigError, Overridable, check_choice, check_int
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout, read_tensors, same_values
from fedsim.data.arrays import content_sha256
from fedsim.data.dataset import Dataset, as_source, load_and_hash
from fedsim.data.files import ImageFolder, TableFile
from fedsim.data.images import Embedded
from fedsim.data.partitions import Dirichlet, DisjointSpread, FlwrDatasets, Iid, LabelTable, Natural, Partition, Spread
from fedsim.problems.directions import check_better, direction_of_target
from fedsim.problems.layers import Chain, ManualLayer
from fedsim.problems.modules import Sharing, StackableModule
from fedsim.problems.predictions import Predictions

WEIGHTINGS = ("samples", "uniform")
"""Weights of clients in an objective: proportional to their numbers of examples, or equal."""

Poison = Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]
"""An attack on data. Its arguments are one client's examples ``[n, ...]``, their targets ``[n, ...]`` and the number of
classes or labels. It returns changed examples and targets."""

Predict = Callable[[Tensor], Tensor]
"""A function that returns a model's outputs for examples. :attr:`Problem.to_predictions` turns them into classes."""

InputGradient = Callable[[Tensor, Tensor], Tensor]
"""A function that returns the gradient of the loss with respect to examples, given the examples and their targets."""

ModelMetric = Callable[[Predict, InputGradient, Tensor, Tensor], float]
"""A metric that calls the model. The last two arguments are the test examples and their targets."""

CLIENTS_AT_ONCE, EXAMPLES_AT_ONCE = 100, 10**6
"""Maximum numbers of clients and examples that are looked up together. With a partition that draws the examples on each
use, this takes a tenth of the time of one look-up per client."""


class Problem(Overridable, ABC):
    """An objective ``f(x) = sum_i p_i f_i(x)`` over clients ``i``.

    After :meth:`prepare`, a problem must not be changed, because workers share it. A subclass must define
    :meth:`prepare`, :meth:`gradient` and :meth:`evaluate`.

    fedsim's own problems also have faster ways to compute their gradients: :meth:`descend`, :meth:`chain`,
    :meth:`stackable_module` and :meth:`with_linear`. If a user derives a class from such a problem and overrides
    ``gradient``, all gradients come from the new method.
    """

    clients: int
    """Number of clients."""
    samples: NDArray[np.int64]
    """Number of training examples of each client, ``[clients]``."""
    layout: Layout
    """Names and shapes of the tensors in the server's model, with ``d`` numbers in total."""
    sharing: Sharing | None = None
    """Which part of a client's model is sent to the server. None if clients send all parameters, and the model has no
    running statistics (of batch normalisation). Otherwise a client's model can be longer than the server's: it has all
    parameters, followed by all running statistics."""
    counters: tuple[str, ...] = ()
    """Names of tensors in :meth:`state_dict` that are reset to their initial values in every task, such as
    BatchNorm's number of batches."""
    remarks: tuple[str, ...] = ()
    """Lines for ``run.log``, for example about parameters that clients do not send. Set by :meth:`prepare`."""
    trains: bool = True
    """False if there is nothing to train: local steps then only take virtual time."""
    computed_by: str = "the problem itself"
    """What computes the gradients of this problem, for ``run.log``."""
    target_metric: tuple[str, str] | None = None
    """The metric that ``target`` refers to, and ``"above"`` or ``"below"``, the side of the target that it must reach;
    None if there is no such metric."""
    better: Mapping[str, str] | str | None = None
    """``"larger"`` or ``"smaller"`` by metric: which values are better, for metrics whose names do not tell."""
    to_predictions: Predictions = Predictions()
    """Returns the predicted classes or labels, given outputs of the model and the targets of the same examples."""
    run_randomness: Randomness = Randomness(0)
    """Source of the random numbers of attacks on data. :meth:`prepare` may set it to its argument."""
    pooled_statistics: tuple[str, ...] = ()
    """What :meth:`prepare` has computed from the examples of all clients for training, such as ``"scaling"``. Privacy
    does not cover it."""
    client_parts: tuple[str, ...] = ()
    """The parts of each client's held-out examples: ``"test"``, ``"validation"``, both or none."""
    data_depends_on_seed: bool = True
    """Whether runs with different seeds may have different data, because examples are drawn. False for data that are
    loaded; reports then do not combine runs on different data."""

    def __init_subclass__(cls, **more: Any) -> None:
        """Reset what a base class states about its data, if the subclass prepares other data."""
        super().__init_subclass__(**more)
        if "prepare" in vars(cls):
            for name in ("data_depends_on_seed", "data_sha256"):
                if name not in vars(cls):
                    setattr(cls, name, vars(Problem)[name])

    @abstractmethod
    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Load or draw the data and distribute them over the clients. Sets ``clients``, ``samples`` and ``layout``.

        Args:
            clients: number of clients.
            randomness: source of the run's random numbers. Use no other random numbers, so that they depend only on the
                seed.
        """

    @property
    def metric_directions(self) -> dict[str, str]:
        """The directions that ``better`` and ``target_metric`` state, by metric. They are stored with a run."""
        return direction_of_target(self.target_metric) | check_better(self.better)

    def initial(self) -> Tensor:
        """A new copy of the initial model ``[d]``; zeros unless overridden."""
        return self.layout.zeros()

    @abstractmethod
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """The gradient of a client's mean loss over ``batch`` at the model ``x``, with the length of ``x``.

        Args:
            x: the client's model, ``[d]``, or longer with :attr:`sharing`. Its parameters must not be changed. Its
                running statistics are updated in place.
            client: the client's id.
            batch: positions ``0 .. samples[client] - 1`` among the client's examples; None for all examples.
            seed: 63-bit seed for the model's random numbers, such as those of dropout; different in each step.
        """

    def descend(self, x: Tensor, client: int, batch: Tensor | None, seed: int, lr: Tensor) -> None:
        """Make a step ``x <- x - lr * gradient`` in place, with ``lr [1]``.

        Some problems override this method, to save the time and memory for a separate gradient.
        """
        x.addcmul_(lr, self.gradient(x, client, batch, seed), value=-1.0)

    @abstractmethod
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """Metrics of one parameter vector, such as ``loss, accuracy, val_loss, val_accuracy``."""

    def change_examples(self, clients: NDArray[np.int64], change: Poison) -> None:
        """Change the training examples of some clients, for attacks on data.

        Args:
            clients: ids of the clients, ``[k]``.
            change: the attack, which is called once for each of these clients, in their order.

        Raises:
            ConfigError: if the problem has no examples with classes, or if clients share examples.
        """
        raise ConfigError(f"attack: {type(self).__name__} has no examples with classes that an attacker could change")

    def gradient_at(self, x: Tensor, client: int, batch: Tensor | None, seed: int, change: ExampleChange) -> Tensor:
        """The :meth:`gradient` over examples that ``change`` has changed, for local rules such as adversarial training.

        Raises:
            ConfigError: if the problem has no examples that can be changed.
        """
        raise ConfigError(f"local: its rule changes examples, and {type(self).__name__} has none")

    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        """The loss of each of a client's training examples, ``[samples]``, or of those in ``batch``.

        Random parts of the model, such as dropout, are switched off. The mean is the client's objective.

        Args:
            x: the client's model, ``[d]``.
            client: the client's id.
            batch: positions ``0 .. samples[client] - 1`` among the client's examples; None for all examples.

        Raises:
            ConfigError: if the problem has no such losses.
        """
        raise ConfigError(f"problem: {type(self).__name__} has no losses of single examples")

    def require_example_losses(self) -> None:
        """Raise the ConfigError of :meth:`example_losses` if the problem has none."""
        self.example_losses(self.initial(), int(self.samples.argmax()))

    def network(self, x: Tensor) -> tuple[nn.Module, Tensor]:
        """A copy of the model as a torch module, and an example ``[1, ...]`` of zeros; see :meth:`Federation.network`.

        Raises:
            ConfigError: if the model is no torch module.
        """
        raise ConfigError(f"problem: {type(self).__name__} has no torch module, which this strategy needs")

    def convex_bound(self, x: Tensor, client: int) -> ConvexBound:
        """A convex upper bound of a client's mean loss that equals the loss at the parameters ``x [d]``.

        Methods of successive convex approximation minimise such a bound in each step.

        Raises:
            ConfigError: if the problem has no such bound.
        """
        raise ConfigError(
            f"problem: {type(self).__name__} has no convex bounds of its loss; take problem=gaussian_process "
            "data=temperatures clients=4"
        )

    def add_metric(self, name: str, metric: ModelMetric) -> None:
        """Add a metric to the result of :meth:`evaluate`. It is computed for the test examples.

        Raises:
            ConfigError: if the problem has no test examples with classes.
        """
        kind = type(self).__name__
        raise ConfigError(f"problem: {kind} has no test examples with classes for {name}; take classification")

    def chain(self) -> Chain | None:
        """The problem as a chain of linear layers, which can be trained without autograd; None for other models."""
        return None

    def stackable_module(self) -> StackableModule | None:
        """The problem as a module that a GPU can train for many clients at once; None if this is impossible."""
        return None

    def to_device(self, device: torch.device) -> Problem:
        """A copy for training on another device, with its data there. It only takes vectors on this device.

        Raises:
            ConfigError: if this problem can only be trained in main memory.
        """
        raise ConfigError(f"device={device.type}: {type(self).__name__} is trained in main memory only, use device=cpu")

    def with_linear(self, make: Callable[[str, str | None], ManualLayer]) -> Problem:
        """A copy that uses other code for its linear layers, such as a compiled kernel.

        The result is the problem itself if it has no linear layers in single precision that can be replaced.

        Args:
            make: a function that returns a layer, given the names of its weight and of its bias (None without a bias).
        """
        return self

    def data_sha256(self) -> str:
        """SHA-256 of the data after :meth:`prepare`. A run is only resumed on data with the same hash.

        By default, the hash covers all arrays of the problem. Override this method if some arrays are not data, or are
        computed from the data: ``return fedsim.content_sha256(self.x, self.y)``.
        """
        return content_sha256(self)

    def evaluate_clients(self, x: Tensor, clients: NDArray[np.int64], part: str) -> dict[str, NDArray[np.float64]]:
        """Metrics of one parameter vector on the held-out examples of each client, such as ``loss, accuracy``.

        Args:
            x: the parameters ``[d]``; must not be changed.
            clients: ids of the clients, ``[k]``.
            part: the part of the held-out examples, one of ``client_parts``.

        Returns:
            The values ``[k]`` of each metric, NaN for clients without examples in this part. Empty if the problem has
            no held-out examples.
        """
        return {}

    def state_dict(self, x: Tensor) -> dict[str, Tensor]:
        """The model with parameters ``x [d]`` as named tensors, as runs save it."""
        return {name: each.clone() for name, each in self.layout.split(x).items()}

    def read_model(self, path: str | Path, setting: str) -> Tensor:
        """The model in a safetensors file as a vector, including private parameters and running statistics.

        Args:
            path: the file, with the tensors of :meth:`state_dict`.
            setting: name of the setting with this path, for error messages.

        Raises:
            ConfigError: if the file cannot be read, or does not have the tensors of the model.
        """
        tensors = read_tensors(setting, path, self.state_dict(self.initial()))
        model = (self.layout if self.sharing is None else self.sharing).join(tensors)
        for name, tensor in self.state_dict(model).items():
            if name not in self.counters and not same_values(tensor, tensors[name]):
                raise ConfigError(
                    f"{setting}={path}: '{name}' is not trained, so its values must be those of the problem's own model"
                )
        return model

    def computing_objects(self) -> Iterable[object]:
        """The objects that compute gradients and metrics.

        If one of them is user code, the global random generators are seeded before it runs.
        """
        return [self]

    def class_counts(self) -> NDArray[np.int64] | None:
        """Number of training examples by client and class, ``[clients, classes]``; None if there are no classes."""
        return None

    def client_table(self) -> dict[str, NDArray[Any]]:
        """Columns for ``clients.parquet``, each of length ``clients``."""
        return {"samples": self.samples}


def objective_weights(samples: NDArray[np.int64], weighting: str) -> NDArray[np.float64]:
    """The weights ``p [clients]`` of an objective ``sum_i p_i f_i``.

    Args:
        samples: number of examples of each client, ``n [clients]``.
        weighting: ``samples`` for weights proportional to ``n_i``, ``uniform`` for equal weights of all clients with
            examples.

    Raises:
        ConfigError: if ``weighting`` is neither ``samples`` nor ``uniform``.
    """
    counts = samples if check_choice("weighting", weighting, WEIGHTINGS) == "samples" else samples > 0
    weights: NDArray[np.float64] = counts / max(int(counts.sum()), 1)
    return weights


class LabelledProblem(Problem):
    """Base of problems that load a labelled data set, which a partition distributes over the clients.

    Attributes:
        labels: the target of each training example, ``[n, ...]``: its class, numbers or labels.
        outputs: number of outputs of a model: one for each class, number or label.
        spread: the examples of each client.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.dataset.as_source` takes; None for the embedded images.
        partition: how to distribute the training examples; None for :class:`~fedsim.data.partitions.Dirichlet`, or for
            :class:`~fedsim.data.partitions.Iid` if the examples have no classes.
        targets: kind of the labels, see :meth:`fedsim.Dataset.from_arrays`.
    """

    data_depends_on_seed = False
    _label_names: tuple[Any, ...] | None = None
    _natural_clients: NDArray[Any] | None = None
    labels: NDArray[np.int64]
    outputs: int
    spread: Spread

    def __init__(self, data: Any, partition: Partition | None, targets: str = "classes") -> None:
        self._targets = targets
        self.data = Embedded() if data is None else as_source(data, targets)
        default = Dirichlet() if targets == "classes" else Iid()
        self.partition = default if partition is None else partition
        if not isinstance(self.partition, Partition):
            raise ConfigError(f"partition={partition!r}: must be a Partition")
        if partition is None and isinstance(self.data, Dataset) and self.data.train_ids is not None:
            raise ConfigError("partition=None: the data name a client for each example; give Natural() to use them")
        self._check_client_setting()

    def _check_client_setting(self) -> None:
        """Reject a setting that says which client each example of a file belongs to, if the partition ignores it."""
        setting = {TableFile: "client", ImageFolder: "clients"}.get(type(self.data))
        value = getattr(self.data, setting) if setting else None
        is_users_class = type(self.partition).__module__ != Partition.__module__
        if value and not (is_users_class or isinstance(self.partition, (Natural, FlwrDatasets))):
            raise ConfigError(
                f"data.{setting}={value}: has no effect with {type(self.partition).__name__}; set partition=natural"
            )

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        data, self._data_sha256 = load_and_hash(self.data, self._targets)
        self._label_names, self.run_randomness = data.label_names, randomness
        self.clients, self.labels, self.outputs = clients, data.train_y.numpy(), data.outputs
        self.pooled_statistics = data.pooled_statistics
        self.prepare_data(data, randomness)

    @abstractmethod
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        """Set ``samples``, ``layout`` and ``spread``, and prepare everything that training and evaluation use."""

    @abstractmethod
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        """The rows ``[examples]`` of the training set on which ``clients [k]`` train, in the order of ``clients``."""

    def distribute(self, data: Dataset, rows: NDArray[np.int64], randomness: Randomness) -> Spread:
        """Distribute some rows of the training set over the clients, by the partition.

        The result has the examples of each client as positions in ``rows``.
        """
        natural_ids = None if data.train_ids is None else data.train_ids.numpy()[rows]
        classes = self.outputs if data.targets == "classes" else None
        table = LabelTable(self.labels[rows], classes, natural_ids)
        table.feature = lambda position: data.train_x.flatten(1)[:, position].double().numpy()[rows]
        spread = self.partition.split(table, self.clients, randomness)
        if natural_ids is not None and isinstance(self.partition, Natural):
            # All examples of a client have the same natural client, so look at the first one.
            ids = natural_ids[[examples[0] for examples in spread.each(np.arange(self.clients))]]
            self._natural_clients = ids if data.client_names is None else np.array(data.client_names)[ids]
        return spread

    @override
    def data_sha256(self) -> str:
        return self._data_sha256

    @property
    def label_names(self) -> tuple[Any, ...] | None:
        """Names of the classes, after :meth:`prepare`; None if they have none."""
        return self._label_names

    @override
    def class_counts(self) -> NDArray[np.int64] | None:
        if self._targets != "classes":
            return None
        classes = self.outputs
        counts = np.empty((self.clients, classes), dtype=np.int64)
        at_once = max(1, min(CLIENTS_AT_ONCE, EXAMPLES_AT_ONCE // max(1, int(self.samples.max()))))
        for start in range(0, self.clients, at_once):
            ids = np.arange(start, min(start + at_once, self.clients))
            client_index = np.repeat(np.arange(len(ids)), self.samples[ids])
            # One number for each pair of client and class, so that one bincount counts all pairs.
            pairs = client_index * classes + self.labels[self.training_rows(ids).numpy()]
            counts[ids] = np.bincount(pairs, minlength=len(ids) * classes).reshape(len(ids), classes)
        return counts

    @override
    def client_table(self) -> dict[str, NDArray[Any]]:
        """The columns ``samples`` and ``class_0 .. class_{classes - 1}``, numbers of training examples of each class.

        The columns of classes are left out if there are no classes. They are also left out if clients draw their
        examples on each use: drawing the examples of a million clients would take longer than the run. With
        ``partition=natural``, ``natural_client`` is the id of each client in the data.
        """
        columns = super().client_table()
        if self._natural_clients is not None:
            columns["natural_client"] = self._natural_clients
        counts = self.class_counts() if isinstance(self.spread, DisjointSpread) else None
        if counts is not None:
            columns |= {f"class_{label}": each for label, each in enumerate(counts.T)}
        return columns


class ScheduleOnly(Problem):
    """A problem without training, to study schedules: vectors are empty, but transfers take as long as for a model.

    Args:
        parameters: number of parameters of the model whose transfer is simulated, 4 bytes each.
        samples: number of training examples per client, which determines the number of local steps in an epoch.

    Raises:
        ConfigError: for arguments out of range.
    """

    trains = False

    def __init__(self, parameters: int = 100_000, samples: int = 60) -> None:
        self.parameters = check_int("parameters", parameters, minimum=1, maximum=10**12)
        self.samples_each = check_int("samples", samples, minimum=1, maximum=10**9)
        self.layout = Layout(("x",), ((0,),), torch.float32, declared_bytes=4 * self.parameters)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients = clients
        self.samples = np.full(clients, self.samples_each, dtype=np.int64)

    @override
    def unused_settings(self) -> dict[str, str]:
        local = ("lr", "momentum", "weight_decay", "clip", "prox", "keep_optimizer", "keep_model")
        keys = (*(f"local.{each}" for each in local), "optimizer", "schedule", "aggregator")
        return dict.fromkeys(keys, "because this problem trains nothing")

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return self.layout.zeros()

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}
