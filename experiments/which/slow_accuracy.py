"""The metric of rare.yaml: the accuracy on the classes that the stragglers hold."""

from __future__ import annotations

import torch
from torch import Tensor

SLOW_CLASSES = (0, 1)
"""The study's ``compute.slow_classes``."""


def slow_accuracy(outputs: Tensor, targets: Tensor) -> float:
    """Return the share of the examples of the slow classes whose largest output is that of their class."""
    is_slow = torch.isin(targets, torch.tensor(SLOW_CLASSES))
    return (outputs[is_slow].argmax(1) == targets[is_slow]).double().mean().item()
