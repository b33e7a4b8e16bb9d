"""The models that :meth:`LocalSGD.client_loss` gets if its passes are counted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import ModelOnBatch
from fedsim.client.passes import PassCounter


class CountedModel(ModelOnBatch):
    """A model whose passes are counted: one for all that is read of the batch, as on a device, and one for each call.

    In a client's first task, ``client.previous`` is the same object as ``client.downloaded``. It then counts once for
    each name by which the loss uses it, so that a first task shows what the later ones cost. A read belongs to the name
    by which the loss has got the model last.

    Args:
        model: the model.
        counter: the counter of the task.
        examples: the size of the batch.
        is_trained: whether it is ``client.current``, whose first pass is part of the gradient of the loss.
    """

    def __init__(self, model: ModelOnBatch, counter: PassCounter, examples: int, is_trained: bool = False) -> None:
        self._model, self._counter, self._examples, self._is_trained = model, counter, examples, is_trained
        self._is_next_free = is_trained
        self._unused_names: list[str] = []
        self._counted_names: set[str] = set()
        self._last_name = ""

    def note_name(self, name: str) -> None:
        """Note that the loss gets this model as an attribute of ``client``."""
        self._last_name = name
        self._unused_names = [each for each in self._unused_names if each != name]
        if name not in self._counted_names:
            self._unused_names.append(name)

    def _count(self, examples: int) -> None:
        if self._is_next_free:
            self._is_next_free = False
            return
        has_backward_pass = self._is_trained and torch.is_grad_enabled()
        self._counter.note_within_loss("gradient" if has_backward_pass else "loss", examples)

    def _on_batch(self) -> ModelOnBatch:
        if self._unused_names or not self._counted_names:
            self._counted_names.add(self._unused_names.pop() if self._unused_names else self._last_name)
            self._count(self._examples)
        return self._model

    @property
    @override
    def outputs(self) -> Tensor:
        return self._on_batch().outputs

    @property
    @override
    def loss(self) -> Tensor:
        return self._on_batch().loss

    @override
    def features(self, layer: str | None = None, *, before_dropout: bool = False) -> Tensor:
        return self._on_batch().features(layer, before_dropout=before_dropout)

    @property
    @override
    def parameters(self) -> Mapping[str, Tensor]:
        del self._unused_names[-1:]
        return self._model.parameters

    @override
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        del self._unused_names[-1:]
        tensors = (each for each in (*args, *kwargs.values()) if isinstance(each, Tensor) and each.ndim)
        self._count(next(map(len, tensors), self._examples))
        return self._model(*args, **kwargs)
