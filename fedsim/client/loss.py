"""What :meth:`LocalSGD.client_loss` gets beside the module and the batch.

In contrast to the other methods of a local rule, ``client_loss`` computes for one client, so no tensor is a stack.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, MutableMapping
from typing import Any

from torch import Tensor


class ModelOnBatch(ABC):
    """A model and the mini-batch of a step. Its outputs, loss and features come from one forward pass."""

    @property
    @abstractmethod
    def outputs(self) -> Tensor:
        """The model's outputs for the batch, ``[examples, ...]``; the logits if the module returns more."""

    @property
    @abstractmethod
    def loss(self) -> Tensor:
        """The problem's mean loss over the batch, one number."""

    @abstractmethod
    def features(self, layer: str | None = None, *, before_dropout: bool = False) -> Tensor:
        """Return what the model computes for the batch before its outputs, ``[examples, ...]``.

        Args:
            layer: name of a submodule, whose output is returned; None for the input of the head, the layer that makes
                the outputs. A name takes another forward pass if the model's first one has been made without it.
            before_dropout: True leaves out the dropout after the last layer with weights before these features, so
                that a loss of features does not punish its noise. Like a name, this may take another forward pass.

        Raises:
            ConfigError: if the module has no such layer, or does not call it.
        """

    @property
    @abstractmethod
    def parameters(self) -> Mapping[str, Tensor]:
        """The trained parameters, by their names in ``module.named_parameters()``; must not be changed."""

    @abstractmethod
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model's module with other inputs than those of the batch."""


class LossContext(ABC):
    """The client whose loss is computed, and the models that it has.

    Only ``current`` has gradients, and is in training mode. The other models are constants in evaluation mode, each
    with its own running statistics and private layers. They share the one module, and its frozen weights. Each of
    them takes the virtual time of a forward pass, unless only its ``parameters`` are read.

    Attributes:
        id: the client's id.
        step: number of the current local step, from 0; -1 before the first.
        message: the tensors that the strategy sends beside the model.
        state: the tensors that the client keeps between its tasks (:meth:`LocalSGD.initial_state`). Assign to an entry
            to change it. The client keeps the change unless the task is lost or its update is rejected.
        current: the model that is being trained.
    """

    id: int
    step: int
    message: Mapping[str, Tensor]
    state: MutableMapping[str, Tensor]
    current: ModelOnBatch

    @property
    @abstractmethod
    def downloaded(self) -> ModelOnBatch:
        """The model with which the task began: the server's, with the client's private layers."""

    @property
    @abstractmethod
    def previous(self) -> ModelOnBatch:
        """The model with which the client's last accepted task ended; ``downloaded`` if there is no such task.

        Raises:
            ConfigError: if the local rule does not set ``keeps_previous_model``.
        """

    @abstractmethod
    def model_at(self, x: Tensor) -> ModelOnBatch:
        """Return the model whose parameters are a vector ``[d]`` from ``message`` or ``state``.

        Running statistics and private layers are those of ``downloaded``.
        """

    @abstractmethod
    def loss_of(self, outputs: Tensor) -> Tensor:
        """Return the problem's mean loss over the batch, for other outputs with the shape of ``current.outputs``.

        If the module computes its own loss, this is the default loss for the kind of targets, such as cross-entropy.
        """

    @property
    @abstractmethod
    def class_counts(self) -> Tensor:
        """The number of the client's training examples in each class, ``[classes]``, in float32 or better.

        Raises:
            ConfigError: if the examples do not have one class each.
        """
