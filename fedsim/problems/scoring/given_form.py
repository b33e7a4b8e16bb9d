"""Turns outputs and targets back into the tensors of the user's own training loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from fedsim.core.tensors.device_copies import constants
from fedsim.data.preprocessing.given import FLOATS


class GivenForm(NamedTuple):
    """What is undone before a user's function is called. It holds plain data, which a server sends to its nodes."""

    dtype: str = ""
    """That of the labels, as in :class:`~fedsim.data.preprocessing.given.AsGiven`; empty keeps that of the targets."""
    columns: int = 0
    """For targets ``[n]``: 1 makes a column of them, and a larger number one-hot rows."""
    values: Sequence[int] = ()
    """The label of each class, if numbers such as -1 and 1 were replaced by classes."""
    unaligns: bool = False
    """Whether outputs for masks get their second axis back, see ``ModuleCall.aligns_masks``."""
    like_outputs: bool = False
    """Whether the labels get the shape of the outputs."""

    def labels(self, targets: Tensor, floats: torch.dtype) -> Tensor:
        """Return the labels for some targets, given the dtype of floats."""
        labels = targets
        if self.values:
            labels = constants(self.values, targets.device).gather(0, targets)
        if self.columns:
            labels = labels[:, None]
        if self.columns > 1:
            labels = labels == torch.arange(self.columns, device=labels.device)
        if not self.dtype:
            return labels
        return labels.to(floats if self.dtype == FLOATS else getattr(torch, self.dtype))

    def tensors(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs and the labels."""
        if self.unaligns:
            outputs = outputs.movedim(-1, 1).contiguous() if outputs.ndim > targets.ndim else outputs.unsqueeze(1)
        labels = self.labels(targets, outputs.dtype)
        return outputs, labels.reshape(outputs.shape) if self.like_outputs else labels
