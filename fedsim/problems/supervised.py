"""Classification and regression by any torch module.

:class:`Supervised`, the problem of most runs, combines a data set, a model, a loss and metrics. It checks the user's
module, distributes the examples over the clients, computes gradients for local steps, and evaluates models.

The gradients of a model are computed by the first of these ways that is possible. The first two train many clients at
once, with engines of :mod:`fedsim.training`, and the others one client at a time.

================================= ====================================================================================
what computes gradients           for which models
================================= ====================================================================================
engines for ``chain()``           linear layers with ReLU or tanh between them
engine for ``stackable_module()`` on a GPU: modules that draw no random numbers and have no running statistics
:class:`ManualSequential`         sequences of common layers with cross-entropy, without the cost of autograd
:class:`FlatModule`               all others, by autograd
================================= ====================================================================================

A user's class counts as a sequence if :mod:`fedsim.problems.gradients.tracing` finds its layers. Evaluations are in
:mod:`fedsim.problems.supervised_evaluation`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar
from weakref import WeakSet

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from typing_extensions import override

from fedsim.client.context import ExampleChange
from fedsim.core.checks import check_bool, check_choice, check_number, check_optional_int
from fedsim.core.directions import assume_direction, check_better, direction_of_target
from fedsim.core.errors import ConfigError, SimulationError, error_text, warn_once
from fedsim.core.randomness import Randomness, needs_seeding, torch_seeded
from fedsim.data.augmentation import augmented
from fedsim.data.batches import map_tensors, moved
from fedsim.data.dataset import Dataset
from fedsim.data.encoding import Encoding
from fedsim.data.examples import Examples
from fedsim.data.files import TableFile
from fedsim.data.labels import IGNORED
from fedsim.data.partitions import Partition
from fedsim.problems.base import ModelMetric, Poison
from fedsim.problems.class_weights import cancelling_weights
from fedsim.problems.client_split import ClientSplit, TiedClientSplit
from fedsim.problems.evaluating.evaluation_batches import try_evaluation
from fedsim.problems.evaluating.evaluator import (
    Assistance,
    ForwardCost,
    forward_cost,
    has_only_known_layers,
)
from fedsim.problems.gradients.accumulation import accumulated, weight_in_mean
from fedsim.problems.gradients.backbone import frozen_weights
from fedsim.problems.gradients.batch import Batch, Objective
from fedsim.problems.gradients.flat_module import FlatModule, aligned_vector
from fedsim.problems.gradients.kept_features import FrozenBackbone, TrainingFeatures
from fedsim.problems.gradients.layers import (
    Chain,
    LinearLayer,
    ManualLayer,
    ManualSequential,
    _LogSoftmax,
    chain_layers,
    manual_layers,
    sequence,
)
from fedsim.problems.gradients.restricted import UntraceableError
from fedsim.problems.gradients.stackable import StackableModule
from fedsim.problems.gradients.tracing import Trace, trace
from fedsim.problems.interface import ModelInterface, interface_of
from fedsim.problems.models import Mlp, Model
from fedsim.problems.relabelling import Relabelling, relabelling_of
from fedsim.problems.scoring.label_fit import BALANCED, LabelFit, balanced_loss, checked_loss
from fedsim.problems.scoring.losses import DEFAULTS, MODEL_LOSS, check_user_loss
from fedsim.problems.scoring.measures import (
    HALF_PRECISION,
    Measure,
    MeasureFunction,
    has_ignored,
    measure_groups,
)
from fedsim.problems.scoring.metrics import METRICS, metrics_of
from fedsim.problems.scoring.predictions import predictions_for
from fedsim.problems.sharing import Sharing, private_parameters
from fedsim.problems.supervised_evaluation import SupervisedEvaluation
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.causality import check_targets_unseen, without_second_shift
from fedsim.problems.torch_modules.frozen import saved_state, train_below_adapters
from fedsim.problems.torch_modules.module_checks import (
    changed_tensors,
    check_compiler,
    check_module,
    restore_values,
    trained_values,
)
from fedsim.problems.torch_modules.modules import (
    PRECISIONS,
    copy_module,
    copy_to_device,
    evaluation_mode,
    global_hooks,
    has_gradient_hooks,
    in_main_memory,
    warn_of_evaluation_mode,
)
from fedsim.problems.torch_modules.trial_batch import call_for, floating_dtype, inputs_for, trial_batch

EVALUATED_AT_ONCE = 500
"""Maximum number of examples that are evaluated together: enough to keep a core busy. Large models get fewer."""

DATA_KEY, AUGMENT_KEY, PART_KEY = 0x5DEECE66D, 0x9E3779B9, 0x85EBCA6B
"""Change the seed of a step, so that a data set's transformations, augmentation, dropout and the parts of a batch draw
different numbers."""

_Gradient = Callable[[Tensor, int, Tensor | None, int, Any, Tensor], Tensor]
"""Takes the arguments of :meth:`Supervised.gradient`, followed by the inputs and targets of the batch."""

GRADIENT_METHODS = ("gradient", "descend", "examples", "rows")
"""Methods that determine a client's gradients. If a user's subclass overrides one of them, :meth:`Supervised.chain` and
:meth:`Supervised.stackable_module` return None, because the engines would not call the new method."""

_RETURNED_MODULES: WeakSet[nn.Module] = WeakSet()
"""The modules that users' functions have returned, to detect a function that returns a trained module again."""


class Supervised(SupervisedEvaluation):
    """The mean loss of a torch module on labelled examples.

    All training examples are stored once, as the rows of ``train_x``. Some rows are for validation, and the partition
    distributes all others (``distributed_rows``) over the clients. A batch of a client contains positions among the
    rows on which this client trains, see :meth:`rows`.

    Two threads must not use the same object, because they would share the module: give each thread a copy.

    Clients may hold out some of their examples (:class:`ClientSplit`), to evaluate models on the data of each client.
    They train on the other examples, and ``samples`` counts only these. If clients share examples
    (:class:`~fedsim.data.partitions.Sampled`), one client may train on an example that another client holds out.

    Attributes:
        train_x, train_y: the whole training set, ``[n, ...]`` each. ``train_x`` is int64 if the model takes whole
            numbers, and otherwise has the dtype of the model's parameters. For lazy data, ``train_x``, ``val_x`` and
            ``test_x`` are :class:`~fedsim.data.examples.Examples`, and only classes and single numbers are in
            ``train_y``.
        distributed_rows, val_rows: the rows of ``train_x`` that are distributed over the clients, and those with which
            the server's model is validated, both ascending.
        spread: the examples of each client, as positions in ``distributed_rows``, including held-out examples.
        val_x, val_y: the validation examples, empty if ``validation`` is 0.
        test_x, test_y: the test set of the data.
        draws_random_numbers: whether forward passes in training draw random numbers, for example for dropout.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.dataset.as_source` takes: arrays ``(x, y)``, or a data set of torch or Hugging Face.
            Default: the embedded images.
        model: a :class:`~fedsim.problems.models.Model`, which builds a module for the shape of the data; a
            ``torch.nn.Module``, whose weights are the initial model; or a function without arguments that returns a new
            module. Default: :class:`Mlp`.
        partition: how to distribute the training examples. Default: :class:`~fedsim.data.partitions.Dirichlet` for
            classes, else :class:`~fedsim.data.partitions.Iid`.
        targets: kind of the labels: ``classes``, a ``sequence`` of classes, ``multilabel`` (yes or no for each of
            several labels) or ``numbers``. Default: ``classes`` in classification, ``numbers`` in regression,
            ``sequence`` for a table with answers, chats or tags.
        loss: ``cross_entropy``, ``binary`` (one output for two classes, or one for each label), ``squared`` or
            ``huber`` (of numbers), ``weighted_cross_entropy`` (see ``class_weights``), ``model`` (the ``.loss`` that
            the module returns), or a function of outputs and targets that returns one number, or one number for each
            example. Default: ``model`` if the module takes labels and returns a loss, else the first of these names
            that suits the targets.
        metrics: metrics in addition to the loss: ``accuracy``, ``macro_f1``, ``auc``, ``balanced_accuracy``,
            ``sensitivity``, ``specificity``, ``average_precision``, ``brier_score``, ``perplexity``,
            ``mean_absolute_error``, ``r2``, functions of all outputs and targets, a list of names and functions, or a
            mapping from columns to names and functions. The run key ``target`` refers to the first metric. Default:
            ``accuracy`` of classes, ``macro_f1`` of labels, ``mean_absolute_error`` of numbers.
        class_weights: weights of the classes; None for equal weights. ``cross_entropy`` takes the weighted mean of each
            batch, as torch does, so the weights cancel in batches of one class. With ``weighted_cross_entropy`` they do
            not. ``balanced`` gives each class of the training set the same total weight, and does not cancel.
        label_smoothing: share of probability that cross-entropy spreads over all classes.
        validation: share of the training examples for validation of the server's model, 0 to 0.5. If clients have
            personal models (``private`` or ``buffers=local``), each client holds out this share of its examples,
            unless ``client_validation`` is set.
        client_validation: share of its examples that each client holds out for validation, 0 to 0.5.
        client_test: share of its examples that each client holds out for test, 0 to 0.5.
        private: parameters that clients do not send to the server: ``none``; ``head``, the layer that makes the output;
            ``norms``, all normalisation layers; or a pattern for names of parameters, such as ``body.*``. Each client
            then has a personal model, and metrics are means over the clients, so ``client_test`` must be set.
        buffers: what happens to running statistics, such as those of BatchNorm: with ``average`` the server averages
            them, so that its model is complete; with ``local`` they stay at the clients, which then have personal
            models; ``reject`` rejects models with running statistics.
        precision: precision of forward passes in training: ``float32`` computes in the dtype of the parameters,
            ``bfloat16`` uses torch's autocast. Parameters, gradients and evaluation do not change.
        compile: whether forward passes and gradients in training are compiled by ``torch.compile``; needs a C++
            compiler.
        better: which values of a metric are better, if its name does not tell: ``larger`` or ``smaller`` for the first
            metric, or a mapping from metrics to these words.
        monitor: what ``target``, ``patience``, the best model and searches follow: ``shared``, the first metric of the
            server's model on the validation set, or ``personal``, its mean over the clients, each with its own model
            on its validation examples (``client_validation``).
        positive: label of the class to which ``sensitivity``, ``specificity`` and ``average_precision`` refer. Default:
            of two classes the larger number, the one that says yes, or else the rarer one; of more, the mean over all.
        scale_targets: whether the model learns standardised numbers. Metrics and predictions keep the unit of the
            data; the loss is that of the standardised numbers.
        micro_batch: gradient accumulation: at most so many examples of a batch are computed at once, which saves
            memory. A step still has the gradient of the whole batch. None computes whole batches.

    Raises:
        ConfigError: from the constructor for wrong arguments, from :meth:`prepare` if the model cannot take the data.
    """

    _initial: Tensor
    """The initial values of the flat vector."""
    _backend: ManualSequential | FlatModule
    """What computes gradients in training."""
    _trace: Trace | None = None
    """The layers of a user's class; None for a sequence, and if autograd must be used."""
    _features: TrainingFeatures | None = None
    """The kept features of a frozen backbone, in the copy of :meth:`_keeping_features`."""
    _returns_outputs: bool
    """Whether ``module(inputs)`` is the tensor that the loss takes, as the engines for several clients assume."""

    # Caches of the data of one client, with its id. One client suffices, because a task belongs to one client.
    _last_rows: tuple[int, Tensor] | None = None
    _last_examples: tuple[int, tuple[Any, Tensor]] | None = None

    _derived_target: tuple[str, str] | None = None
    """The ``target_metric`` that the constructor has chosen."""

    _trains_below_adapters = False
    """Whether the run's strategy changes the weights below the adapters of a model of peft."""
    _initialised_from_data = False
    """Whether the first forward pass, over training examples, has changed the initial model."""
    _relabelling: Relabelling | None = None
    """The attack on lazy data, if there is one."""
    _augment: tuple[str, ...] | None = None
    """The data's random changes of training batches."""

    _server_encoding: Encoding | None = None
    """On a node with its own data, what the server has fitted."""

    positive: Any = None
    scale_targets = False
    micro_batch: int | None = None
    monitor = "shared"  # for objects that an earlier release has pickled
    computed_by = "torch"
    _can_augment = True
    allowed_targets: ClassVar[tuple[str, ...]]
    """The values that ``targets`` may have; the first is the default."""

    def __init__(
        self,
        data: Any = None,
        model: Model | nn.Module | Callable[[], nn.Module] | None = None,
        partition: Partition | None = None,
        targets: str | None = None,
        loss: str | MeasureFunction | None = None,
        metrics: (
            str | MeasureFunction | Sequence[str | MeasureFunction] | Mapping[str, str | MeasureFunction] | None
        ) = None,
        class_weights: list[float] | str | None = None,
        label_smoothing: float = 0.0,
        validation: float = 0.1,
        client_validation: float = 0.0,
        client_test: float = 0.0,
        private: str = "none",
        buffers: str = "average",
        precision: str = "float32",
        compile: bool = False,
        better: Mapping[str, str] | str | None = None,
        monitor: str = "shared",
        positive: str | int | None = None,
        scale_targets: bool = False,
        micro_batch: int | None = None,
    ) -> None:
        if not targets and isinstance(data, TableFile) and data.default_targets in self.allowed_targets:
            targets = data.default_targets
        self.micro_batch = check_optional_int("micro_batch", micro_batch, minimum=1)
        self.targets = check_choice("targets", targets or self.allowed_targets[0], self.allowed_targets)
        super().__init__(data, partition, self.targets)
        self.model = Mlp() if model is None else model
        default_loss, default_metric = DEFAULTS[self.targets]
        self.loss: str | MeasureFunction = default_loss if loss is None else loss
        self.metrics = default_metric if metrics is None else metrics
        self._has_default_loss = loss is None and class_weights is None and not label_smoothing
        self._has_default_metrics = metrics is None
        self.class_weights, self.label_smoothing = class_weights, label_smoothing
        self._model_metrics: dict[str, ModelMetric] = {}
        self.positive, self.scale_targets = positive, check_bool("scale_targets", scale_targets)
        self._loss, self._metrics = checked_loss(self), metrics_of(self.metrics)
        for key, each in (("loss", self._loss), *(("metrics", each) for each in self._metrics.values())):
            each.check(key, self.targets)
        self.validation = check_number("validation", validation, minimum=0, maximum=0.5)
        self.client_validation = check_number("client_validation", client_validation, minimum=0, maximum=0.5)
        self.client_test = check_number("client_test", client_test, minimum=0, maximum=0.5)
        if not isinstance(private, str) or not private:
            raise ConfigError(f"private={private}: must be none, head, norms, or a pattern for names of parameters")
        self.private, self.buffers = private, check_choice("buffers", buffers, ("average", "local", "reject"))
        self._has_personal_models = private != "none" or buffers == "local"
        if self._has_personal_models:
            self._check_client_shares("buffers=local" if private == "none" else f"private={private}")
        self.precision = check_choice("precision", precision, PRECISIONS)
        self.compile = check_bool("compile", compile)
        if self.compile:
            check_compiler()
        if not (isinstance(self.model, (nn.Module, Model)) or callable(self.model)):
            raise ConfigError(f"model={model!r}: must be a torch module, a function that makes one, or have build()")
        self.better = type(self).better if better is None else better
        stated = self._stated_directions()
        self.client_parts = tuple(part for part, share in self._client_shares().items() if share)
        self.monitor = check_choice("monitor", monitor, ("shared", "personal"))
        is_personal = monitor == "personal"
        if is_personal and "validation" not in self.client_parts:
            raise ConfigError("monitor=personal: test data must not decide, set problem.client_validation=0.1")
        is_validated = self.validation or (self._has_personal_models and self.client_validation)
        # Otherwise a subclass has chosen the metric.
        if is_personal or (type(self).target_metric is None and is_validated):
            first = next(iter(self._metrics), "loss")
            # Targets and searches warn if the direction is only assumed.
            side = "above" if assume_direction(first, stated, warn=None) == "larger" else "below"
            self.target_metric = self._derived_target = (self._monitored(first), side)

    def _monitored(self, metric: str) -> str:
        """The column with a metric on the validation examples that ``monitor`` names."""
        return f"personal_val_{metric}" if self.monitor == "personal" else f"val_{metric}"

    def _stated_directions(self) -> dict[str, str]:
        """The setting ``better`` by metric. A subclass that evaluates models itself may have any metrics."""
        has_other_metrics = self.redefines(Supervised, "evaluate") and not isinstance(self.better, str)
        return check_better(self.better, None if has_other_metrics else [*self._metrics, "loss"])

    @property
    @override
    def metric_directions(self) -> dict[str, str]:
        chosen_target = None if self.target_metric == self._derived_target else self.target_metric
        return direction_of_target(chosen_target) | self._stated_directions()

    def _check_client_shares(self, setting: str) -> None:
        """Reject shares of held-out examples that do not fit personal models, which ``setting`` has turned on."""
        if not self.client_test:
            raise ConfigError(
                f"{setting}: personal models are tested on examples of their clients, set problem.client_test=0.2"
            )

    def _client_shares(self) -> dict[str, float]:
        """The shares of its examples that each client holds out for test and for validation."""
        return {
            "test": self.client_test,
            "validation": self.client_validation or (self.validation if self._has_personal_models else 0.0),
        }

    def _hashed(self) -> dict[str, Any]:
        """The attributes that :func:`~fedsim.content_sha256` takes with other values."""
        added = dict.fromkeys(("_assistance", "_cost", "_trace", "_frozen", "_features", "_label_fit"))
        return added if self._trace is None else added | {"_backend": self._flat}

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_last_rows": None, "_last_examples": None}

    # ---- preparation -----------------------------------------------------------------------------

    @override
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        self._augment, self._relabelling = data.augment, None
        self._assistance = Assistance()  # that of an earlier run may have its module
        as_read = data
        if hasattr(self.model, "adapt") and not isinstance(self.model, nn.Module):  # a model with its own tokenizer
            data = self.model.adapt(data)
            self.labels, self.outputs = data.train_y.numpy(), data.outputs
            if data.moments != as_read.moments:  # those of a pretrained model, which are no statistics of the clients
                self._encoding, self.pooled_statistics = data.encoding, data.pooled_statistics
        fit = self._label_fit = LabelFit.of(self, data, self._server_encoding)
        data, self.pooled_statistics = fit.scaled(data), (*self.pooled_statistics, *fit.statistics)
        self._encoding = self._encoding and replace(
            self._encoding, class_weights=fit.weights, target_moments=fit.moments
        )
        if standardise_outputs := getattr(self.model, "standardise_outputs", None):  # it may have a trained head
            standardise_outputs(fit.moments)
        if fit.weights:
            self._loss = balanced_loss(self.loss, self.label_smoothing, fit.weights)
        self._prepare_model(data, randomness)
        self._interface = interface_of(self, as_read, self._outputs(data), self._at_once(), self._has_personal_models)
        self._prepare_examples(data, randomness)
        self._interface = replace(self._interface, absent_clients=self._absent_clients)
        obstacle = self._find_layers()
        self._backend = self._choose_backend()
        self.computed_by = type(self).computed_by
        if self._backend is self._flat and self.chain() is None:
            obstacle = obstacle or "these layers need the loss cross_entropy, and all parts in training mode"
            self.computed_by += f", with autograd and not the kernel, because {obstacle}"
        self._try_user_metrics()
        self._find_backbone()
        has_labels = not data.is_lazy or data.targets == "classes"
        if warning := has_labels and cancelling_weights(self, self._loss.function):
            warn_once(warning)
            self.remarks = (*self.remarks, warning)

    def _prepare_model(self, data: Dataset, randomness: Randomness) -> None:
        """Build and check the module, convert the inputs to its dtype, and determine which parameters clients send."""
        with torch_seeded(randomness("model").torch_seed()):
            module = self._build(data)
            if self._trains_below_adapters:
                train_below_adapters(module)
            dtype, weights = floating_dtype(module), trained_values(module)
            self.train_x, self.test_x = inputs_for(module, data)
            if data.train_x.dtype is torch.uint8 and self.train_x.is_floating_point():  # bytes were standardised
                self.pooled_statistics += ("scaling",)
            examples, targets = trial_batch(self.train_x, self.test_x, data.train_y, dtype)
            call, has_outputs = self._choose_call(module, examples, targets, data)
            # A user's loss function may take outputs of any shape.
            shape = None if callable(self.loss) or not has_outputs else self._output_shape(data, targets)
            are_rows, more_classes = has_outputs and not data.is_lazy, data.targets == "sequence"
            effects = check_module(module, examples, shape, call, targets, are_rows, more_classes)
            self.draws_random_numbers = effects.draws
            if data.targets == "sequence":
                check_targets_unseen(module, call, *self._labelled_trial(data), goes_on=self.reads_as_0_2)
            if callable(self.loss):
                with evaluation_mode(module):
                    outputs, aligned = call(module, examples, targets)[:2]
                    check_user_loss(self._loss, outputs, aligned)
                    self.to_predictions = predictions_for(self._loss, outputs, aligned, data.outputs)
        self._limit, self._returns_outputs = try_evaluation(module, call, examples, targets)
        self._cost = forward_cost(module, call, examples, targets)
        if changed_tensors(module, weights):
            # A change that is made only once, such as a limit or an initialisation from data, stays in the model.
            tried = trained_values(module)
            with torch_seeded(0):
                check_module(module, examples, shape, call, targets, are_rows, more_classes)
            if changed_tensors(module, tried):
                restore_values(module, weights)
            else:
                self._initialised_from_data = True
        del weights
        if self.compile and data.is_lazy:
            raise ConfigError(f"problem.compile=true: needs examples in one tensor, {data.name} is read in batches")
        if self.precision == "bfloat16" and dtype is not torch.float32:
            name = str(dtype).removeprefix("torch.")
            raise ConfigError(f"problem.precision=bfloat16: needs a model of float32 parameters, this one's are {name}")
        self._flat = FlatModule(module, self.precision, self.compile, self._loss, effects.changed_buffers, call)
        self._initial = self._flat.values.clone()
        self._divide_model(module, self._flat.batch(examples, targets))
        self.layout = self._flat.layout if self.sharing is None else self.sharing.layout

    def _labelled_trial(self, data: Dataset) -> tuple[Any, Tensor]:
        """Some training examples with their own targets, in the form that the module takes."""
        if isinstance(self.train_x, Examples):
            return self.train_x.read(self.train_x.some_rows())
        return self.train_x[:4].clone(), data.train_y[:4]

    def _choose_call(self, module: nn.Module, inputs: Any, targets: Tensor, data: Dataset) -> tuple[ModuleCall, bool]:
        """Return how the module is called, and whether it returns outputs. Its own loss replaces the default loss."""
        own_loss = None if self._has_default_loss else self.loss == "model"
        call = call_for(module, self.train_x, inputs, targets, own_loss)
        call = replace(call, aligns_masks=targets.ndim > 2 and not callable(self.loss))
        if call.shift and not own_loss:
            call = without_second_shift(module, call, *self._labelled_trial(data))
        if not call.own_loss:
            return call, True
        self.loss, self._loss = "model", MODEL_LOSS
        with evaluation_mode(module):
            if call(module, inputs, targets).outputs is not None:
                return call, True
        if self._metrics and not self._has_default_metrics:
            raise ConfigError(f"problem.metrics={self.metrics}: {type(module).__name__} returns a loss, but no logits")
        self.metrics, self._metrics = [], {}
        if self._derived_target is not None and self.target_metric == self._derived_target:
            self.target_metric = self._derived_target = (self._monitored("loss"), "below")
        return call, False

    @property
    def interface(self) -> ModelInterface:
        """What is needed beside :attr:`encoding` to predict with the trained module; after :meth:`prepare`."""
        return self._interface

    @property
    @override
    def call(self) -> ModuleCall:
        """Calls the module, or a copy of it, with the inputs and targets of a batch; after :meth:`prepare`."""
        return self._flat.call

    def _prepare_examples(self, data: Dataset, randomness: Randomness) -> None:
        """Select validation examples, and distribute all other training examples over the clients."""
        n = len(data.train_y)
        # Personal models are validated on held-out examples of their clients instead. With `client_validation` the
        # server's are still set aside, so that clients have the same examples as in methods with a shared model.
        has_validation_set = self.validation and (self.client_validation or not self._has_personal_models)
        val_count = max(1, int(self.validation * n)) if has_validation_set else 0
        if val_count >= n:
            raise ConfigError(f"problem.validation={self.validation}: leaves none of {n} training examples to train on")
        order = randomness("validation").permutation(n)
        self.val_rows, self.distributed_rows = np.sort(order[:val_count]), np.sort(order[val_count:])
        if data.ties is not None and val_count:
            self.distributed_rows, self.val_rows = self._tied_validation(data, self.validation, randomness)
        self.spread = self.distribute(data, self.distributed_rows, randomness)
        if data.ties is not None and self.client_parts:
            classes = self.labels[self.distributed_rows] if data.targets == "classes" else None
            ties = data.ties.of(self.distributed_rows)
            self._split = TiedClientSplit(self.spread, ties, classes, self._client_shares(), randomness)
        else:
            self._split = ClientSplit(self.spread.sizes, self._client_shares(), randomness)
        self.samples = self._split.training
        self._forget_client()
        self.train_y, self.test_y = (
            y.to(self.layout.dtype) if y.is_floating_point() else y for y in (data.train_y, data.test_y)
        )
        self._exact_y = None
        if self.train_y.dtype in HALF_PRECISION:
            self._exact_y, self.test_y = data.train_y.float(), data.test_y.float()
        rows = torch.from_numpy(self.val_rows)
        if isinstance(self.train_x, Examples):
            self.val_x, self.val_y = self.train_x.subset(rows), self.train_y[rows]
        else:
            self.val_x, self.val_y = self._held_out(rows)

    def _try_user_metrics(self) -> None:
        """Compute the user's metrics for test examples from all parts of the set, and reject a metric that fails."""
        metrics = {name: each for name, each in self._metrics.items() if each not in METRICS.values()}
        if not metrics:
            return
        rows = torch.linspace(0, len(self.test_y) - 1, min(len(self.test_y), self._at_once())).long()
        inputs = self.test_x.subset(rows) if isinstance(self.test_x, Examples) else self.test_x[rows]
        try:
            with evaluation_mode(self._flat.module):
                measure_groups(
                    self._flat.module, metrics, self._batches(inputs, self.test_y[rows]), [len(rows)], self.call
                )
        except SimulationError as error:
            raise ConfigError(str(error)) from error

    def _find_backbone(self) -> None:
        """Try whether features of a frozen backbone can be kept. Sets ``_frozen``, and adds to ``remarks``."""
        self._frozen = None
        if not frozen_weights(self._flat.module):
            return
        reasons = {
            "data.augment changes the examples (augmentation)": self._augment,
            "problem.compile=true compiles the whole model": self.compile,
            "the problem has its own gradients or examples": self.redefines(Supervised, *GRADIENT_METHODS),
        }
        why_not = next((reason for reason, holds in reasons.items() if holds), "")
        self._frozen = FrozenBackbone(self._flat, self.train_x, self._gather, why_not)
        self.remarks = (*self.remarks, *self._frozen.remarks)
        self._new_remarks += self._frozen.remarks

    def _divide_model(self, module: nn.Module, examples: Any) -> None:
        """Determine which part of the model clients send. Sets ``sharing``, ``counters`` and ``remarks``."""
        layout, remarks = self._flat.layout, []
        private_names = private_parameters(module, self.private, examples)
        statistics = [name for name in self._flat.changed_buffers if name in layout.names]
        self.counters = tuple(name for name in self._flat.changed_buffers if name not in layout.names)
        if statistics and self.buffers == "reject":
            raise ConfigError(
                f"problem.buffers=reject: the model has running statistics, {', '.join(statistics)}; use GroupNorm"
            )
        if statistics and self.compile:
            raise ConfigError(
                f"problem.compile=true: needs a model without running statistics, this one has {statistics[0]}"
            )
        if self.buffers == "local":
            if not statistics:
                raise ConfigError("problem.buffers=local: has no effect, the model has no running statistics")
            private_names |= set(statistics)
        elif statistics:
            remarks.append(f"the server averages the model's running statistics: {_first_names(statistics)}")
        if self.counters:
            remarks.append(f"reset in each task: {_first_names(self.counters)}")
        self.sharing = Sharing(layout, self._initial, private_names) if private_names or statistics else None
        if self.sharing is not None and private_names:
            items = f"{len(self.sharing.private_positions)} of {layout.size} numbers"
            remarks.append(f"clients do not send {items} of their models: {_first_names(self.sharing.private_names)}")
        self.remarks = (*remarks, *warn_of_evaluation_mode(module))

    def _build(self, data: Dataset) -> nn.Module:
        """Return a new module, according to the argument ``model``."""
        if isinstance(self.model, nn.Module):
            module = in_main_memory(self.model)
            return copy_module(module, share_frozen=True) if module is self.model else module
        if isinstance(self.model, Model):
            check = getattr(self.model, "check", None)
            if check is not None:
                check(data)
            try:
                module = self.model.build(data.shape, self._outputs(data))
            except RuntimeError as error:  # torch: not enough memory
                raise ConfigError(f"model: {type(self.model).__name__} cannot be built: {error_text(error)}") from error
        else:
            try:
                module = self.model()
            except Exception as error:  # user code may raise anything
                text = error_text(error).partition("\n")[0]
                raise ConfigError(f"model: the function that makes it raised {type(error).__name__}: {text}") from error
            if isinstance(module, nn.Module) and module in _RETURNED_MODULES:
                raise ConfigError("model: the function gave a module that was trained before; it must make a new one")
        if not isinstance(module, nn.Module):
            raise ConfigError(f"model: made a {type(module).__name__}, not a torch module")
        _RETURNED_MODULES.add(module)
        return in_main_memory(module)

    def _output_shape(self, data: Dataset, targets: Tensor) -> tuple[int, ...]:
        """The shape of a model's output for one example of a batch with these ``targets``."""
        outputs = self._outputs(data)
        if data.targets == "sequence":
            return (*targets.shape[1:], outputs)
        return tuple(targets.shape[1:]) or (outputs,)

    def _outputs(self, data: Dataset) -> int:
        """The number of a model's outputs for one example or position.

        Raises:
            ConfigError: if the loss or ``class_weights`` are for another number of classes.
        """
        if self.class_weights and self.class_weights != BALANCED and len(self.class_weights) != data.outputs:
            raise ConfigError(f"problem.class_weights: {len(self.class_weights)} numbers for {data.outputs} classes")
        if data.targets == "classes" and self.loss == "binary":
            if data.outputs != 2:
                raise ConfigError(
                    f"problem.loss=binary: is for two classes, {data.name} has {data.outputs}; use cross_entropy"
                )
            return 1
        return data.outputs

    def _named_loss(self) -> str | None:
        """The name of the loss; None for a user's function, and for a loss with weights of classes or smoothing."""
        if self._trace is not None and self._trace.makes_cross_entropy(self.loss):
            return "cross_entropy"
        return None if callable(self.loss) or self.class_weights or self.label_smoothing else self.loss

    @override
    def _manual_layers(self) -> list[ManualLayer] | None:
        """The module's layers, with code that computes their gradients; None if autograd must be used."""
        if self._setting_against_layers() or self._named_loss() is None:
            return None
        if self._trace is not None:
            return list(self._trace.layers)
        return manual_layers(self._flat.module, self._flat.layout, tuple(self.train_x.shape[1:]))

    def _setting_against_layers(self) -> str:
        """What excludes manual layers for any module; empty if nothing does."""
        if self.precision != "float32" or self.compile:
            return f"of problem.{'compile' if self.compile else 'precision'}"
        if self.class_weights or self.label_smoothing:
            return f"of problem.{'class_weights' if self.class_weights else 'label_smoothing'}"
        if self.micro_batch:
            return "of problem.micro_batch"
        if isinstance(self.train_x, Examples):
            return "the examples are read in batches"
        return "the targets are masks or have gaps" if self.train_y.ndim > 2 or has_ignored(self.train_y) else ""

    def _find_layers(self) -> str:
        """Trace the module unless it is a sequence. Return why it has no manual layers; empty if it has some."""
        self._trace, module = None, self._flat.module
        if (obstacle := self._setting_against_layers()) or self._manual_layers() is not None:
            return obstacle
        if self.redefines(Supervised, *GRADIENT_METHODS):
            return f"{type(self).__name__} overrides how gradients are computed"
        if not self._returns_outputs or self.train_x.dtype not in (torch.float32, torch.float64):
            return "the model is no function from floats of 32 or 64 bits to a tensor"
        try:
            found = trace(module, self._flat.layout, tuple(self.train_x.shape[1:]))
        except UntraceableError as error:
            return str(error)
        has_logits = self.targets == "classes" and found.output_shape == (self.outputs,)
        if callable(self.loss) and not (has_logits and found.makes_cross_entropy(self.loss)):
            return "the loss is a function of its own"
        if all(type(part).__module__.startswith("torch.") for part in module.modules()):
            # Results of such sequences keep the bits of earlier releases.
            return "a Sequential needs a loss by name, a padding by numbers, and no Dropout2d or LogSoftmax"
        if self.loss == "cross_entropy" and not has_logits:
            return "the model has no output for each class"
        self._trace = found
        return ""

    def _choose_backend(self) -> ManualSequential | FlatModule:
        """The object that computes gradients, without autograd if possible."""
        layers = self._manual_layers()
        in_training_mode = all(part.training for _, part in sequence(self._flat.module))  # as manual layers compute
        if layers is None or not in_training_mode or self._named_loss() != "cross_entropy":
            return self._flat
        if self.chain() is not None:  # trained by faster engines, which do not use this object
            return self._flat
        return ManualSequential(layers, self._flat.layout)

    # ---- training --------------------------------------------------------------------------------

    @override
    def initial(self) -> Tensor:
        return self._initial.clone() if self.sharing is None else self._initial[self.sharing.shared_positions]

    @override
    def chain(self) -> Chain | None:
        layers = None if self._augment or self.redefines(Supervised, *GRADIENT_METHODS) else self._manual_layers()
        loss = self._named_loss()
        if layers and loss == "cross_entropy" and isinstance(layers[-1], _LogSoftmax):
            layers = layers[:-1]  # log-probabilities have the cross-entropy of their logits
        linear_layers = None if layers is None else chain_layers(layers, self._flat.layout)
        if linear_layers is None or loss not in ("cross_entropy", "binary", "squared") or self.train_y.ndim > 1:
            return None
        targets = self.train_y if loss == "cross_entropy" else self.train_y.to(self.layout.dtype)
        loss_factor = 2.0 if loss == "squared" else 1.0  # the loss of a chain is half the squared error
        return Chain(linear_layers, loss, self.train_x.flatten(1), targets, self.training_rows, loss_factor=loss_factor)

    @override
    def stackable_module(self) -> StackableModule | None:
        module = self._flat.module
        if self.redefines(Supervised, *GRADIENT_METHODS) or self.draws_random_numbers or self.compile:
            return None
        if self._augment or has_gradient_hooks(module) or not self._loss.by_example or self._flat.changed_buffers:
            return None
        if isinstance(self.train_x, Examples) or has_ignored(self.train_y) or not self._returns_outputs:
            return None
        if self.micro_batch:
            return None
        return StackableModule(
            module, self._flat.layout, self.train_x, self.train_y, self.training_rows, self.precision, self._loss
        )

    @override
    def to_device(self, device: torch.device) -> Supervised:
        other = copy.copy(self)
        other._forget_client()
        if device == self._assistance.device and frozen_weights(self._flat.module):
            self._evaluated()  # first, so that there is a module with which to share the frozen weights
        other.train_x, other.train_y = self.train_x.to(device), self.train_y.to(device)
        other._flat, other._features = self._flat_on(device), copy.copy(self._features)
        other._backend = other._choose_backend()
        return other

    @override
    def _flat_on(self, device: torch.device) -> FlatModule:
        """A copy of the module on a device. On the GPU of the pool, training and evaluations share frozen weights."""
        if self._assistance.on_gpu and device == self._assistance.device:
            module = copy_module(self._evaluated().module, share_frozen=True)
        else:
            self._flat.bind(self._flat.values)  # resets the counters, which the copy takes for initial values
            module = copy_to_device(self._flat.module, device)
        call = self.call if device.type == "cpu" else self.call.on_gpu(module)
        return FlatModule(module, self.precision, self.compile, self._loss, self._flat.changed_buffers, call)

    @override
    def _keeping_features(self, read_by_task: Callable[[], NDArray[np.int64]]) -> Supervised:
        if self._frozen is None or self._frozen.in_training is None:
            return self
        other = copy.copy(self)
        other._features = TrainingFeatures(self._frozen, self.samples, read_by_task())
        return other

    def _from_features(self, client: int, batch: Tensor | None) -> Objective | None:
        """The loss of a batch as a function of kept features; None if there are none."""
        if self._features is None:
            return None
        return partial(self._features.loss, self._flat, client, batch, partial(self._batch, client))

    @override
    def with_linear(self, make: Callable[[str, str | None], ManualLayer]) -> Supervised:
        return self.with_layers(
            lambda layers: [make(each.weight, each.bias) if isinstance(each, LinearLayer) else each for each in layers]
        )

    @override
    def with_layers(self, convert: Callable[[list[ManualLayer]], list[ManualLayer]]) -> Supervised:
        if self.layout.dtype is not torch.float32 or not isinstance(self._backend, ManualSequential):
            return self
        layers = convert(self._backend.layers)
        if layers == self._backend.layers:
            return self
        other = copy.copy(self)
        other._backend = ManualSequential(layers, self._flat.layout)
        return other

    @override
    def _cost_in_threads(self) -> ForwardCost | None:
        if needs_seeding(self, self.spread) or any(name in vars(self) for name in GRADIENT_METHODS):
            return None
        if self._frozen is not None and self._frozen.in_training is not None:  # each thread would compute the features
            return None
        if isinstance(self._backend, ManualSequential) or self.chain() is not None:
            return self._cost
        # Under autograd, dropout draws from torch's global generator, and so may the reading of lazy examples.
        is_serial = self.draws_random_numbers or self.compile or isinstance(self.train_x, Examples)
        is_known = has_only_known_layers(self._flat.module) and not needs_seeding(self._loss.function)
        return self._cost if is_known and not is_serial else None

    @override
    def _for_thread(self) -> Supervised:
        self._flat.bind(self._flat.values)  # resets the counters, which the copy takes for initial values
        other = copy.copy(self)
        other._flat = copy.copy(self._flat)  # with a module of its own
        other._features = copy.copy(self._features)
        other._backend = other._flat if self._backend is self._flat else self._backend
        return other

    def with_data(self, data: Dataset, partition: Partition) -> Supervised:
        """A copy of this problem with other data, all of them for training. The copy must still be prepared."""
        other = copy.copy(self)
        other.data, other.partition = data, partition
        other.validation = other.client_validation = other.client_test = 0.0
        other.target_metric, other.client_parts = None, ()
        return other

    @override
    def rows(self, client: int) -> Tensor:
        """The :meth:`training_rows` ``[samples]`` of one client, on the device of ``train_x`` unless it is lazy."""
        if self._last_rows is None or self._last_rows[0] != client:
            rows = self.training_rows(np.array([client]))
            self._last_rows = client, rows if isinstance(self.train_x, Examples) else rows.to(self.train_x.device)
        return self._last_rows[1]

    def examples(self, client: int) -> tuple[Any, Tensor]:
        """The examples and targets ``[samples, ...]`` on which one client trains; must not be changed."""
        if self._last_examples is None or self._last_examples[0] != client:
            self._last_examples = client, self._gather(self.rows(client))
        return self._last_examples[1]

    def _forget_client(self) -> None:
        self._last_rows = self._last_examples = None

    @override
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        return self.part_rows(clients, "training")

    @override
    def part_rows(self, clients: NDArray[np.int64], part: str) -> Tensor:
        """The rows ``[examples]`` of ``train_x`` with one part of the clients' examples, in the order of ``clients``.

        Args:
            clients: ids of the clients, ``[k]``.
            part: ``"training"``, ``"validation"`` or ``"test"``.
        """
        positions = self.spread.each(clients)  # of each client's examples in `distributed_rows`
        if self.client_parts:
            positions = [
                of_client[self._split.positions(client, part)]
                for client, of_client in zip(clients.tolist(), positions, strict=True)
            ]
        return torch.from_numpy(self.distributed_rows[np.concatenate(positions)])

    @override
    def _gather(self, rows: Tensor, seed: int = 0) -> tuple[Any, Tensor]:
        """Copies of the examples and targets in some rows of the training set; lazy ones are read with ``seed``."""
        if isinstance(self.train_x, Examples):
            if not len(rows):
                return torch.empty(0), self.train_y[:0]
            inputs, targets = self.train_x.read(rows, seed)
            return inputs, targets if self._relabelling is None else self._relabelling(rows, targets)
        # index_select takes half the time of train_x[rows].
        return self.train_x.index_select(0, rows), self.train_y.index_select(0, rows)

    @override
    def change_examples(self, clients: NDArray[np.int64], change: Poison) -> None:
        if self.targets == "numbers":
            super().change_examples(clients, change)  # raises ConfigError
        rows = [self.training_rows(np.array([client])) for client in clients]
        all_rows = self.training_rows(np.arange(self.clients)).numpy()
        if len(all_rows) != len(np.unique(all_rows)):
            raise ConfigError("attack: needs a partition in which no two clients have the same example")
        if isinstance(self.train_x, Examples):
            self._relabelling = relabelling_of(change, self.train_x, self.train_y, rows)
            self._forget_client()
            return
        self.train_x, self.train_y = self.train_x.clone(), self.train_y.clone()  # other runs may use the same data
        for client_rows in rows:
            changed_x, changed_y = change(self.train_x[client_rows], self.train_y[client_rows], self.outputs)
            if has_ignored(self.train_y[client_rows]):
                changed_y = changed_y.where(self.train_y[client_rows] != IGNORED, IGNORED)
            self.train_x[client_rows], self.train_y[client_rows] = changed_x, changed_y
        self._forget_client()

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return self._in_parts(x, client, batch, seed, self._gradient)

    def _in_parts(self, x: Tensor, client: int, batch: Tensor | None, seed: int, gradient: _Gradient) -> Tensor:
        """The result of ``gradient`` for a batch, accumulated over its parts if it is larger than ``micro_batch``."""
        if self.micro_batch is None:
            return gradient(x, client, batch, seed, *self._batch(client, batch, seed))
        positions, parts = torch.arange(int(self.samples[client])) if batch is None else batch, []
        for at, part in enumerate(torch.split(positions, self.micro_batch)):
            own_seed = seed ^ (at * PART_KEY)
            inputs, targets = self._batch(client, part, own_seed)
            weight = weight_in_mean(self._loss, targets, self.call.shift) if len(targets) else 0
            parts.append((weight, partial(gradient, x, client, part, own_seed, inputs, targets)))
        return accumulated(x, parts)

    def _gradient(
        self, x: Tensor, client: int, batch: Tensor | None, seed: int, inputs: Any, targets: Tensor
    ) -> Tensor:
        if not len(targets):
            return torch.zeros_like(x)
        drawn = seed if self.draws_random_numbers else None
        with _aligned(x) as aligned:
            if objective := self._from_features(client, batch):
                return self._flat.gradient(aligned, inputs, targets, drawn, objective)
            return self._backend.gradient(aligned, inputs, targets, drawn)

    @override
    def gradient_at(self, x: Tensor, client: int, batch: Tensor | None, seed: int, change: ExampleChange) -> Tensor:
        return self.gradient_of(x, client, batch, seed, None, change)

    def gradient_of(
        self, x: Tensor, client: int, batch: Tensor | None, seed: int, objective: Objective | None,
        change: ExampleChange | None = None,
    ) -> Tensor:  # fmt: skip
        """As :meth:`gradient`, of ``objective`` unless it is None, and for inputs that ``change`` has changed."""
        return self._in_parts(x, client, batch, seed, partial(self._gradient_of, objective, change))

    def _gradient_of(
        self, objective: Objective | None, change: ExampleChange | None,
        x: Tensor, _: int, __: Tensor | None, seed: int, inputs: Any, targets: Tensor,
    ) -> Tensor:  # fmt: skip
        if not len(targets):
            return torch.zeros_like(x)
        if change is not None and not isinstance(inputs, Tensor):
            raise ConfigError("local: changes the examples, which must be one tensor, but these have several inputs")
        with _aligned(x) as aligned:
            if change is not None:
                self._flat.bind(aligned)
                # In evaluation mode, so that dropout and batch statistics have no effect on the change.
                with evaluation_mode(self._flat.module):
                    inputs = change(inputs, lambda changed: self._input_gradient(changed, targets, self._flat))
                self._flat.keep_changes()
            may_draw = self.draws_random_numbers or objective is not None
            return self._flat.gradient(aligned, inputs, targets, seed if may_draw else None, objective)

    def batch_of(self, client: int, batch: Tensor | None, seed: int) -> Batch:
        """The batch that :meth:`gradient` uses for these arguments."""
        return self._flat.batch(*self._batch(client, batch, seed))

    @override
    def descend(self, x: Tensor, client: int, batch: Tensor | None, seed: int, lr: Tensor) -> None:
        # On a GPU, lr.item() would wait for it.
        if self.redefines(Supervised, "gradient") or self.micro_batch or x.device.type != "cpu":
            super().descend(x, client, batch, seed, lr)
            return
        inputs, targets = self._batch(client, batch, seed)
        if not len(targets):
            return
        drawn = seed if self.draws_random_numbers else None
        with _aligned(x) as aligned:
            if objective := self._from_features(client, batch):
                self._flat.descend(aligned, inputs, targets, lr.item(), drawn, objective)
            else:
                self._backend.descend(aligned, inputs, targets, lr.item(), drawn)

    @override
    def _batch(self, client: int, batch: Tensor | None, seed: int | None = None) -> tuple[Any, Tensor]:
        """The examples and targets of a client's batch; with ``batch=None``, all of the client's training examples.

        ``seed`` is that of the step, for random transformations; None outside of training.
        """
        inputs, targets = self._stored_batch(client, batch, 0 if seed is None else seed ^ DATA_KEY)
        if self._augment is None or seed is None or not len(targets):
            return inputs, targets
        return augmented(inputs, targets, self._augment, seed ^ AUGMENT_KEY)

    def _stored_batch(self, client: int, batch: Tensor | None, seed: int) -> tuple[Any, Tensor]:
        if isinstance(self.train_x, Examples) and not self.redefines(Supervised, "examples"):
            rows = self.rows(client) if batch is None else self.rows(client)[batch.cpu()]
            return self._gather(rows, seed)
        if batch is None:
            return self.examples(client)
        batch = moved(batch, self.train_x.device)
        if self.redefines(Supervised, "examples"):  # a subclass may return other examples than those of `rows`
            inputs, targets = self.examples(client)
            return inputs.index_select(0, batch), targets.index_select(0, batch)
        return self._gather(self.rows(client)[batch])

    @override
    def computing_objects(self) -> Iterable[object]:
        modules = list(self._flat.module.modules()) if self._trace is None else []  # a trace has only torch's layers
        hooks = [(*each._forward_hooks.values(), *each._forward_pre_hooks.values()) for each in modules]
        functions = [each.function for each in (self._loss, *self._metrics.values())]
        return [self, *modules, *sum(hooks, ()), *global_hooks(), *functions]

    # ---- measures and modules --------------------------------------------------------------------

    @override
    def measures(self) -> dict[str, Measure]:
        """The loss and the metrics, by the names of their columns."""
        return {"loss": self._loss, **self._metrics}

    @override
    def _at_once(self) -> int:
        return min(EVALUATED_AT_ONCE, self._limit.examples)

    @override
    def _load(self, x: Tensor) -> None:
        """Copy a model into the module. If ``x`` has only the part that clients send, the rest has initial values."""
        if self.sharing is not None and len(x) != len(self._initial):
            x = self.sharing.whole(x)
        self._flat.values.copy_(x)
        self._flat.bind(self._flat.values)

    def module_at(self, x: Tensor) -> nn.Module:
        """Return a copy of the module with the parameters ``x [d]``, in evaluation mode."""
        self._load(x)
        return copy_module(self._flat.module).eval()

    @override
    def network(self, x: Tensor) -> tuple[nn.Module, Tensor]:
        if isinstance(self.train_x, Examples):
            return self.module_at(x), map_tensors(self._gather(torch.zeros(1, dtype=torch.int64))[0], torch.zeros_like)
        return self.module_at(x), torch.zeros_like(self.train_x[:1])

    @override
    def state_dict(self, x: Tensor) -> dict[str, Tensor]:
        """The module's ``state_dict`` with parameters ``x [d]``, as :func:`saved_state` returns it."""
        return {name: each.clone() for name, each in saved_state(self.loaded_module(x)).items()}

    @override
    def loaded_module(self, x: Tensor) -> nn.Module:
        self._load(x)
        return self._flat.module

    @override
    def client_table(self) -> dict[str, NDArray[Any]]:
        """The columns of all labelled problems, and ``test_samples`` and ``validation_samples`` if there are any."""
        part_sizes = {f"{part}_samples": self._split.held_out[part] for part in self.client_parts}
        return {"samples": self.samples} | part_sizes | super().client_table()


@contextmanager
def _aligned(x: Tensor) -> Iterator[Tensor]:
    """A context with :func:`aligned_vector` of ``x [d]``, whose changes ``x`` gets."""
    aligned = aligned_vector(x)
    yield aligned
    if aligned is not x and x.stride(0):
        x.detach().copy_(aligned)


def _first_names(names: Sequence[str]) -> str:
    """The first four names as a text, with the number of further names."""
    return ", ".join(names[:4]) + (f" and {len(names) - 4} more" if len(names) > 4 else "")
