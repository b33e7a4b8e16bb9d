"""Computes the gradients of a loss that a local rule defines by :meth:`LocalSGD.client_loss`.

A client's model has ``p`` trained parameters and ``b`` running statistics. The downloaded and the previous model are
vectors ``[p + b]``. To evaluate one, the module's tensors are made views of it for one forward pass, so that the module
is never copied.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD, LossContext, ModelOnBatch
from fedsim.client.context import ExampleChange
from fedsim.client.passes import PassCounter
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import cpu_generator, torch_seeded
from fedsim.data.batching.batches import copied
from fedsim.problems.base import Problem
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.flat_module import aligned_vector
from fedsim.problems.scoring.output_kinds import output_kind
from fedsim.problems.sharing import PREVIOUS
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.calls import Forward
from fedsim.problems.torch_modules.modules import evaluation_mode
from fedsim.problems.uses.counted_models import CountedModel
from fedsim.problems.uses.features import FeatureLayer, before_head, feature_layer, reading


class TaskLoss:
    """The loss of a local rule, for one task.

    Args:
        problem: a problem with a torch module.
        rule: the local rule that trains the task.
        ctx: the context of the task, a stack with one row.
        downloaded: the model ``[p + b]`` with which the task begins; is not changed.
        counter: counts the further passes of the loss; None if the rule declares them.
    """

    def __init__(
        self, problem: Problem, rule: LocalSGD, ctx: Context, downloaded: Tensor, counter: PassCounter | None = None
    ) -> None:
        if not isinstance(problem, Supervised):  # a node's loader may return another problem than the run's
            raise ConfigError(f"problem: {type(problem).__name__} has no torch module, which client_loss() needs")
        self.problem, self.rule, self.ctx, self.downloaded = problem, rule, ctx, aligned_vector(downloaded)
        self.counter = counter
        self._flat = flat = gradients_of(problem).flat
        self.module, self.layout = flat.module, flat.layout
        self.parameter_count = self.layout.size - self.layout.statistics
        flat.bind(flat.values)  # finding the head must not change the vector of an earlier task
        self.head = before_head(problem)
        self.previous = aligned_vector(ctx.state.pop(PREVIOUS)[0, :-1]) if PREVIOUS in ctx.state else None
        self.parameters = {name: each for name, each in self.module.named_parameters() if name in self.layout.names}
        self.buffers = {name: self.module.get_buffer(name) for name in flat.changed_buffers}
        """The buffers that a forward pass in training changes: running statistics and counters."""
        self.class_counts: dict[int, Tensor] = {}

    def gradient(
        self, x: Tensor, client: int, batch: Tensor | None, seed: int, change: ExampleChange | None = None
    ) -> Tensor:
        """Return the gradient of the rule's loss; arguments are those of :meth:`Problem.gradient_at`."""

        def objective(_: torch.nn.Module, examples: Batch) -> Tensor:
            loss = self._loss(client, examples)
            if not loss.requires_grad:
                raise TypeError("client_loss() must return a tensor that is computed from module or client.current")
            return loss

        return self.problem.gradient_of(x, client, batch, seed, objective, change)

    def value(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """Return the rule's loss in evaluation mode; arguments are those of :meth:`Problem.gradient`."""
        with self.evaluating(aligned_vector(x)):
            return self._loss(client, self.problem.batch_of(client, batch, seed))

    def _loss(self, client: int, batch: Batch) -> Tensor:
        if self.counter is not None:
            self.counter.note_loss(len(batch))
        with self.problem.call.computing():
            loss: Any = self.rule.client_loss(self.module, batch, _Client(self, client, batch))
        if not isinstance(loss, Tensor) or loss.shape not in ((), (len(batch),)):
            result = list(loss.shape) if isinstance(loss, Tensor) else type(loss).__name__
            raise TypeError(
                f"client_loss() must return a tensor with one number, or with one for each example, {[len(batch)]}, "
                f"got {result}"
            )
        return loss.mean()

    def keep_previous(self, x: Tensor) -> None:
        """Store the model ``x [p + b]`` with which the task has ended in the client's state."""
        if x.shape != self.downloaded.shape:
            raise ConfigError("keeps_previous_model: must be False, the steps of this strategy train no whole model")
        self.ctx.state[PREVIOUS] = torch.cat([x, x.new_zeros(1)]).unsqueeze(0)

    @contextmanager
    def evaluating(self, x: Tensor) -> Iterator[None]:
        """A context in which the module is the model ``x [p + b]``, in evaluation mode and without gradients."""
        with self._flat.holding(x), evaluation_mode(self.module):
            yield


class _Model(ModelOnBatch):
    """A model on a batch. Subclasses define the context in which the module is this model."""

    _is_training = False

    def __init__(self, task: TaskLoss, batch: Batch) -> None:
        self._task, self._batch = task, batch
        self._first: Forward | None = None
        self._features: dict[FeatureLayer, Tensor] = {}

    def _loaded(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _pass(self, *layers: FeatureLayer | None) -> Forward:
        """Make a forward pass that reads the features of ``layers``. Returns the result of the first pass."""
        module = self._task.module
        with self._loaded(), reading(module, {each for each in layers if each is not None}) as found:
            forward = self._batch.forward(module)
        self._features = found | self._features
        self._first = self._first or forward
        return self._first

    @property
    def forward(self) -> Forward:
        """The result of the forward pass."""
        return self._first or self._pass(self._task.head)

    @property
    @override
    def outputs(self) -> Tensor:
        outputs: Tensor = self.forward.outputs
        return outputs

    @property
    @override
    def loss(self) -> Tensor:
        return self._batch.loss_of(self.forward)

    @override
    def features(self, layer: str | None = None, *, before_dropout: bool = False) -> Tensor:
        plain = feature_layer(self._task.problem, layer)
        place = plain._replace(skips_dropout=before_dropout and self._is_training)
        if place not in self._features:
            self._pass(place, plain, self._task.head)
        if plain not in self._features:
            raise ConfigError(f"layer={layer}: the model does not call this layer, or it returns no tensor")
        return self._features.setdefault(place, self._features[plain])


class _Current(_Model):
    """The model that is being trained."""

    _is_training = True
    _random_states: list[Tensor] | None = None
    """The states of torch's generators before the first pass, for the CPU and for a GPU in use."""

    @override
    @contextmanager
    def _loaded(self) -> Iterator[None]:
        # A second pass gets the dropout masks of the first, and does not update the running statistics again.
        device = self._task.downloaded.device
        gpus = [device] if device.type == "cuda" else []
        if self._random_states is None:
            self._random_states = [cpu_generator().get_state(), *map(torch.cuda.get_rng_state, gpus)]
            yield
            return
        buffers = {name: self._task.module.get_buffer(name).clone() for name in self._task.buffers}
        with torch_seeded(0, device):  # which restores the generators
            cpu_generator().set_state(self._random_states[0])
            for gpu in gpus:
                torch.cuda.set_rng_state(self._random_states[1], gpu)
            yield
        for name, before in buffers.items():  # by name, because a pass may replace a buffer
            self._task.module.get_buffer(name).data.copy_(before)

    @property
    @override
    def parameters(self) -> Mapping[str, Tensor]:
        return self._task.parameters

    @override
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._task.module(*copied(args), **copied(kwargs))


class _Constant(_Model):
    """The model with the values ``x [p + b]``."""

    def __init__(self, task: TaskLoss, batch: Batch, x: Tensor) -> None:
        super().__init__(task, batch)
        self._x = x

    @override
    def _loaded(self) -> AbstractContextManager[None]:
        return self._task.evaluating(self._x)

    @cached_property
    @override
    def parameters(self) -> Mapping[str, Tensor]:
        return {name: each for name, each in self._task.layout.split(self._x).items() if name in self._task.parameters}

    @override
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with self._loaded():
            return self._task.module(*copied(args), **copied(kwargs))


class _Row(MutableMapping[str, Tensor]):
    """The tensors of the one client in named stacks ``[1, ...]``."""

    def __init__(self, stacks: dict[str, Tensor]) -> None:
        self._stacks = stacks

    @override
    def __getitem__(self, name: str) -> Tensor:
        return self._stacks[name][0]

    @override
    def __setitem__(self, name: str, tensor: Tensor) -> None:
        self._stacks[name] = tensor.detach().unsqueeze(0).clone()  # it may be a view of the trained parameters

    @override
    def __delitem__(self, name: str) -> None:
        del self._stacks[name]

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self._stacks)

    @override
    def __len__(self) -> int:
        return len(self._stacks)


class _Client(LossContext):
    """The argument ``client`` of one call of :meth:`LocalSGD.client_loss`."""

    def __init__(self, task: TaskLoss, client: int, batch: Batch) -> None:
        self._task, self._batch = task, batch
        self.id, self.step = client, task.ctx.step
        self.message, self.state = _Row(task.ctx.message), _Row(task.ctx.state)
        self.current = self._counted(_Current(task, batch))

    def _counted(self, model: _Model) -> ModelOnBatch:
        counter = self._task.counter
        return model if counter is None else CountedModel(model, counter, len(self._batch), model._is_training)

    @cached_property
    def _downloaded(self) -> ModelOnBatch:
        return self._counted(_Constant(self._task, self._batch, self._task.downloaded))

    @cached_property
    def _previous(self) -> ModelOnBatch:
        task = self._task
        if not task.rule.keeps_previous_model:
            raise ConfigError("local: a rule that uses client.previous must set keeps_previous_model = True")
        if task.previous is None:
            return self._downloaded
        return self._counted(_Constant(task, self._batch, task.previous))

    @property
    @override
    def downloaded(self) -> ModelOnBatch:
        return _by_name(self._downloaded, "downloaded")

    @property
    @override
    def previous(self) -> ModelOnBatch:
        return _by_name(self._previous, "previous")

    @override
    def model_at(self, x: Tensor) -> ModelOnBatch:
        task, p = self._task, self._task.parameter_count
        if x.shape != (p,):
            raise ValueError(f"model_at() needs a vector like the model's, {[p]}, got {list(x.shape)}")
        whole, private = task.downloaded.clone(), task.ctx.private
        whole[:p] = x.detach() if private is None else torch.where(private, whole[:p], x.detach())
        return self._counted(_Constant(task, self._batch, whole))

    @override
    def loss_of(self, outputs: Tensor) -> Tensor:
        # The call shifts the targets of a causal model. A forward pass would update the running statistics again.
        problem, batch = self._task.problem, self._batch
        call = replace(problem.call, own_loss=False, aligns_masks=False)
        forward = call(lambda *_, **__: outputs, batch.inputs, batch.targets)
        if not problem.call.own_loss:
            return batch.loss_of(forward)
        losses = output_kind(problem.targets).losses
        has_one_logit = "binary" in losses and outputs.numel() == len(batch)
        return losses["binary" if has_one_logit else next(iter(losses))].mean(outputs, forward.targets)

    @property
    @override
    def class_counts(self) -> Tensor:
        task, problem = self._task, self._task.problem
        if task.rule._private is not None:
            task.rule._private.refuse("the client's class counts")
        if problem.targets != "classes":
            raise ConfigError(f"problem.targets={problem.targets}: must be classes, the loss counts their examples")
        if self.id not in task.class_counts:
            has_own_examples = problem.redefines(Supervised, "examples")
            labels = problem.examples(self.id)[1] if has_own_examples else problem.train_y[problem.rows(self.id)]
            dtype = torch.promote_types(task.layout.dtype, torch.float32)
            task.class_counts[self.id] = labels.bincount(minlength=problem.outputs).to(task.downloaded.device, dtype)
        return task.class_counts[self.id].clone()


def _by_name(model: ModelOnBatch, name: str) -> ModelOnBatch:
    if isinstance(model, CountedModel):
        model.note_name(name)
    return model
