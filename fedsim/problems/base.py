"""The interface of all problems: what is learnt, as gradients and metrics of one flat vector.

A run calls :meth:`Problem.prepare` once. Then clients call :meth:`Problem.gradient` in each local step, and the run
calls :meth:`Problem.evaluate` for each row of its metrics. A new problem needs only these three methods. All others
have defaults, which either work for any problem or reject the setting that needs them.

In shapes, ``d`` is the number of parameters in the server's model, and ``k`` a number of clients.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedsim.client.context import ConvexBound, ExampleChange
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw, Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.state_dicts import is_stored_by_name, same_entry
from fedsim.core.state_files import read_state
from fedsim.core.user_code.introspection import Overridable
from fedsim.core.vectors import Layout
from fedsim.problems.architecture_table import Architecture, ArchitectureTable
from fedsim.problems.own_data import default_data_sha256, reset_data_declarations
from fedsim.problems.scoring.predictions import Predictions
from fedsim.problems.sharing import UNTRAINED, Sharing, warn_of_untrained

if TYPE_CHECKING:
    from fedsim.problems.evaluating.evaluator import Assistance
    from fedsim.problems.evaluating.module_metrics import ModuleMetric
    from fedsim.problems.gradients.narrowing import Narrowing
    from fedsim.problems.gradients.stackable import StackableModule
    from fedsim.problems.manual_layers.chains import Chain
    from fedsim.problems.manual_layers.layers import ManualLayer
    from fedsim.problems.scoring.predictors import Choices
    from fedsim.problems.thread_use import ThreadUse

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


class Problem(Overridable, Recorded, ABC):
    """An objective ``f(x) = sum_i p_i f_i(x)`` over clients ``i``.

    After :meth:`prepare`, a problem must not be changed, because workers share it. A subclass must define
    :meth:`prepare`, :meth:`gradient` and :meth:`evaluate`.

    fedsim's own problems also have faster ways to compute their gradients: :meth:`descend`, :meth:`chain`,
    :meth:`stackable_module`, :meth:`with_linear` and :meth:`with_layers`. If a user derives a class from such a problem
    and overrides ``gradient``, all gradients come from the new method.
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
    does not cover it, so a private deployment is refused unless the nodes have their own data."""
    client_parts: tuple[str, ...] = ()
    """The parts of each client's held-out examples: ``"test"``, ``"validation"``, both or none."""
    data_depends_on_seed: bool = True
    """Whether runs with different seeds may have different data, because examples are drawn. False for data that are
    loaded; reports then do not combine runs on different data."""

    def __init_subclass__(cls, **more: Any) -> None:
        """Reset what a base class states about its data, if a user's subclass, or a mixin, prepares other data."""
        super().__init_subclass__(**more)
        reset_data_declarations(cls, Problem)

    # ---- what every problem defines --------------------------------------------------------------

    @abstractmethod
    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Load or draw the data and distribute them over the clients. Sets ``clients``, ``samples`` and ``layout``.

        Args:
            clients: number of clients.
            randomness: source of the run's random numbers. Use no other random numbers, so that they depend only on the
                seed.
        """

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

    @abstractmethod
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """Metrics of one parameter vector, such as ``loss, accuracy, val_loss, val_accuracy``."""

    # ---- the model -------------------------------------------------------------------------------

    def initial(self) -> Tensor:
        """A new copy of the initial model ``[d]``; zeros unless overridden."""
        return self.layout.zeros()

    def state_dict(self, x: Tensor) -> dict[str, Any]:
        """The model with parameters ``x [d]`` as named tensors, as runs save it."""
        return {name: each.clone() for name, each in self.layout.split(x).items()}

    def saved_tensors(self, x: Tensor) -> dict[str, Any]:
        """The :meth:`state_dict`, if possible without copies, and then valid until the next call of the problem."""
        from fedsim.problems.torch_modules.frozen import saved_state

        module = self.loaded_module(x)
        is_overridden = not str(getattr(self.state_dict, "__module__", "")).startswith("fedsim.")
        if module is None or is_overridden:
            return self.state_dict(x)
        return saved_state(module)

    def read_model(self, path: str | Path, setting: str) -> Tensor:
        """The model in a safetensors file as a vector, including private parameters and running statistics.

        Args:
            path: the file, with the tensors of :meth:`state_dict`.
            setting: name of the setting with this path, for error messages.

        Raises:
            ConfigError: if the file cannot be read, or does not have the tensors of the model.
        """
        from fedsim.problems.torch_modules.frozen import FROZEN_HASH, frozen_sha256, tied_names

        module = self.loaded_module(self.initial())
        tied = []
        if module is not None:
            tied = tied_names(module)
        expected = {name: each for name, each in self.saved_tensors(self.initial()).items() if is_stored_by_name(each)}
        state, metadata = read_state(setting, path, expected, tied)

        # A file that lacks the frozen weights has their hash.
        if FROZEN_HASH in metadata and module is not None and metadata[FROZEN_HASH] != frozen_sha256(module):
            raise ConfigError(f"{setting}={path}: was trained with other frozen weights; use the same model")
        if UNTRAINED in metadata:
            warn_of_untrained(f"{setting}={path}")

        if self.sharing is None:
            model = self.layout.join(state)
        else:
            model = self.sharing.join(state)

        # The vector has only the trained tensors, so other values in the file would be lost silently.
        for name, own in self.saved_tensors(model).items():
            if name not in state:  # other programs write no sparse buffers or extra state
                continue
            if name in self.counters:  # each task resets them
                continue
            if not same_entry(own, state[name]):
                raise ConfigError(
                    f"{setting}={path}: '{name}' is not trained, so its values must be those of the problem's own "
                    "model; load them into your module first, as by load_state_dict(fedsim.load(DIR).model)"
                )
        return model

    def loaded_module(self, x: Tensor) -> nn.Module | None:
        """The problem's own torch module with parameters ``x [d]``; None if the model is no torch module.

        The module is no copy. It must not be changed, and has these parameters until the next call of the problem.
        """
        return None

    def network(self, x: Tensor) -> tuple[nn.Module, Tensor]:
        """A copy of the model as a torch module, and an example ``[1, ...]`` of zeros; see :meth:`Federation.network`.

        Raises:
            ConfigError: if the model is no torch module.
        """
        raise ConfigError(f"problem: {type(self).__name__} has no torch module, which this strategy needs")

    # ---- the data --------------------------------------------------------------------------------

    def data_sha256(self) -> str:
        """SHA-256 of the data after :meth:`prepare`. A run is only resumed on data with the same hash.

        By default, the hash covers all arrays of the problem. Override this method if some arrays are not data, or are
        computed from the data: ``return fedsim.content_sha256(self.x, self.y)``.
        """
        return default_data_sha256(self, Problem)

    def class_counts(self) -> NDArray[np.int64] | None:
        """Number of training examples by client and class, ``[clients, classes]``; None if there are no classes."""
        return None

    def client_table(self) -> dict[str, NDArray[Any]]:
        """Columns for ``clients.parquet``, each of length ``clients``."""
        return {"samples": self.samples}

    # ---- further metrics -------------------------------------------------------------------------

    @property
    def metric_directions(self) -> dict[str, str]:
        """The directions that ``better`` and ``target_metric`` state, by metric. They are stored with a run."""
        # Imported here, because the import of a strategy does not need it.
        from fedsim.core.records.directions import check_better, direction_of_target

        return direction_of_target(self.target_metric) | check_better(self.better)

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

    def add_metric(self, name: str, metric: ModelMetric | ModuleMetric) -> None:
        """Add a metric to the result of :meth:`evaluate`. It is computed for the test examples.

        The setting ``evaluate_fn`` adds a metric of the module itself, which a run computes for its global model.

        Raises:
            ConfigError: if the problem has no test examples with classes.
        """
        kind = type(self).__name__
        raise ConfigError(f"problem: {kind} has no test examples with classes for {name}; take classification")

    # ---- what only some local rules and attacks need ---------------------------------------------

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

    def gradient_at(self, x: Tensor, client: int, batch: Tensor | None, seed: int, change: ExampleChange) -> Tensor:
        """The :meth:`gradient` over examples that ``change`` has changed, for local rules such as adversarial training.

        Raises:
            ConfigError: if the problem has no examples that can be changed.
        """
        raise ConfigError(f"local: its rule changes examples, and {type(self).__name__} has none")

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

    def change_examples(self, clients: NDArray[np.int64], change: Poison) -> None:
        """Change the training examples of some clients, for attacks on data.

        Args:
            clients: ids of the clients, ``[k]``.
            change: the attack, which is called once for each of these clients, in their order.

        Raises:
            ConfigError: if the problem has no examples with classes, or if clients share examples.
        """
        raise ConfigError(f"attack: {type(self).__name__} has no examples with classes that an attacker could change")

    # ---- faster ways to train --------------------------------------------------------------------

    def descend(self, x: Tensor, client: int, batch: Tensor | None, seed: int, lr: Tensor) -> None:
        """Make a step ``x <- x - lr * gradient`` in place, with ``lr [1]``.

        Some problems override this method, to save the time and memory for a separate gradient.
        """
        x.addcmul_(lr, self.gradient(x, client, batch, seed), value=-1.0)

    def chain(self) -> Chain | None:
        """The problem as a chain of linear layers, which can be trained without autograd; None for other models."""
        return None

    def stackable_module(self) -> StackableModule | None:
        """The problem as a module that a GPU can train for many clients at once; None if this is impossible."""
        return None

    def with_linear(self, make: Callable[[str, str | None], ManualLayer]) -> Problem:
        """A copy that uses other code for its linear layers, such as a compiled kernel.

        The result is the problem itself if it has no linear layers in single precision that can be replaced.

        Args:
            make: a function that returns a layer, given the names of its weight and of its bias (None without a bias).
        """
        return self

    def with_layers(self, convert: Callable[[list[ManualLayer]], list[ManualLayer]]) -> Problem:
        """A copy that uses other code for any of its layers; the problem itself if no layer is replaced.

        Args:
            convert: a function that returns the new layers, given all layers of a model in single precision.
        """
        return self

    def to_device(self, device: torch.device) -> Problem:
        """A copy for training on another device, with its data there. It only takes vectors on this device.

        Raises:
            ConfigError: if this problem can only be trained in main memory.
        """
        raise ConfigError(f"device={device.type}: {type(self).__name__} is trained in main memory only, use device=cpu")

    def computing_objects(self) -> Iterable[object]:
        """The objects that compute gradients and metrics.

        If one of them is user code, the global random generators are seeded before it runs.
        """
        return [self]

    # ---- for the pool and the simulator ----------------------------------------------------------

    def _gradient_parts(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> list[Tensor]:
        """The :meth:`gradient` in consecutive parts, which saves a copy. Running statistics may be left out."""
        return [self.gradient(x, client, batch, seed)]

    def _thread_use(self) -> ThreadUse | None:
        """Whether copies by :meth:`_for_thread` can train at the same time; None if there are no such copies."""
        return None

    def _for_thread(self) -> Problem:
        """A copy that shares the data, and nothing that training changes."""
        raise NotImplementedError

    def _differs_from(self, other: Any) -> bool:
        """Whether this problem has changed since :meth:`_for_thread` has made ``other``."""
        return False

    def _keeping_features(self, read_by_task: Callable[[], NDArray[np.int64]]) -> Problem:
        """A copy that trains with kept features of a frozen backbone; the problem itself if there is none.

        The argument returns how many examples a task of each client processes, ``[clients]``.
        """
        return self

    def _evaluate_with(self, assistance: Assistance) -> None:
        """Let evaluations use the kernel, threads and workers of a run's pool, if this problem can use them."""

    def _details_for_simulator(self) -> Details:
        """One object for all :class:`Details`, so that their names stay free for the attributes of a subclass."""
        return Details(self)


class JointLoss(NamedTuple):
    """A loss that compares the examples of a batch with each other, as messages describe it."""

    name: str
    remedy: str


class BatchStatistics(NamedTuple):
    """Statistics of the examples in a batch, as messages describe them."""

    name: str
    remedy: str


class Details:
    """What the simulator needs of a prepared problem beyond its public methods; see :func:`details_of`.

    The defaults are those of a problem without a torch module.
    """

    def __init__(self, problem: Problem) -> None:
        self.problem = problem

    def has_module(self) -> bool:
        """Return whether the problem trains a torch module, which a local rule may call with its own loss."""
        return False

    def architectures(self) -> ArchitectureTable:
        """Return the models of a problem whose clients train different ones; an empty table for a single model."""
        return ArchitectureTable()

    def set_architectures(self, table: ArchitectureTable) -> None:
        """Replace the result of :meth:`architectures`. Only a problem that has several needs this."""
        raise NotImplementedError

    def keep_only(self, architecture: Architecture) -> None:
        """Make one of the :meth:`architectures` the only model of the problem, which must be a copy."""
        raise NotImplementedError

    def batch_statistics(self) -> BatchStatistics | None:
        """Return one of the module's running statistics, or a layer that normalises by those of the batch."""
        return None

    def frozen_parameters(self) -> list[tuple[str, Tensor]]:
        """Return the frozen parameters of the modules that the user's program may hold, with their names."""
        return []

    def has_own_gradients(self) -> bool:
        """Return whether a user's subclass replaces the gradients of the module's loss."""
        return False

    def joint_loss(self) -> JointLoss | None:
        """Return the loss if single examples have none."""
        return None

    def evaluates_train(self) -> bool:
        """Return whether the problem has the setting ``evaluate_train``."""
        return False

    def has_module_metrics(self) -> bool:
        """Return whether a metric of the module itself was added, as by the setting ``evaluate_fn``."""
        return False

    def module_metrics(self, x: Tensor) -> dict[str, float]:
        """Return the numbers of these metrics for a model of one architecture."""
        return {}

    def absent_classes(self) -> Callable[[int], int] | None:
        """Return a function that counts the classes which a client lacks; None unless each example has one class."""
        return None

    def choices(self, targets: Tensor) -> Choices:
        """Return the kind of the problem's classes or labels, which attacks change."""
        predictions = self.problem.to_predictions
        if not isinstance(predictions, Predictions):  # a user's may be a plain function
            predictions = Predictions()
        return predictions.choices(targets)

    def test_set(self) -> tuple[Any, Tensor, int] | None:
        """Return the inputs and targets that added metrics get, and the number of classes; None if unknown."""
        return None

    def measuring(self, draw: Draw) -> Callable[[Tensor], Tensor]:
        """Return a function that gives a model ``[d]`` running statistics, measured on examples from ``draw``."""
        return lambda x: x

    def pooled(self) -> Problem | None:
        """Return a copy in which client 0 has all training examples; None if they cannot be moved."""
        return None

    def narrowed(self, rate: float, scaled: bool) -> Narrowing:
        """Return the narrow model with a share ``rate`` of the units. A process builds it once.

        Raises:
            ConfigError: if the model cannot be made narrower.
        """
        self.problem.network(self.problem.initial())  # a problem without a module has its own message
        raise ConfigError(
            "model: cannot be made narrower, it is no module for classification or regression with one input; take "
            "mlp, cnn, lenet, resnet18_gn, or a module of such layers"
        )


def details_of(problem: Problem) -> Details:
    """Return the details of a problem. They are a view, which is made for each use."""
    return problem._details_for_simulator()


def objective_weights(samples: NDArray[np.int64], weighting: str) -> NDArray[np.float64]:
    """The weights ``p [clients]`` of an objective ``sum_i p_i f_i``.

    Args:
        samples: number of examples of each client, ``n [clients]``.
        weighting: ``samples`` for weights proportional to ``n_i``, ``uniform`` for equal weights of all clients with
            examples.

    Raises:
        ConfigError: if ``weighting`` is neither ``samples`` nor ``uniform``.
    """
    counts = samples
    if check_choice("weighting", weighting, WEIGHTINGS) == "uniform":
        counts = (samples > 0).astype(np.int64)
    total = counts.sum() or 1  # without any example, all weights are 0
    weights: NDArray[np.float64] = counts / total
    return weights
