"""Attacks on the labels of lazy data, whose examples are not stored and so cannot be changed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.data.batching.examples import Examples
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.base import Poison


class Relabelling(NamedTuple):
    """Replaces classes in the batches of attackers."""

    is_attacked: Tensor
    """Whether an attacker trains on each example, ``[n]``."""
    new_classes: Tensor
    """The replacement of each class, ``[classes]``."""

    def __call__(self, rows: Tensor, targets: Tensor) -> Tensor:
        """Return the targets of a batch of one client's ``rows``."""
        if not self.is_attacked[int(rows[0])]:
            return targets
        return self.new_classes.to(targets.device)[targets.clamp_min(0)].where(targets != IGNORED, IGNORED)


def relabelling_of(change: Poison, examples: Examples, labels: Tensor, rows: Sequence[Tensor]) -> Relabelling:
    """Return an attack as a replacement of classes, for attackers with these ``rows`` of the examples and labels.

    Raises:
        ConfigError: if the attack uses the inputs, or does more than replace each class by another.
    """
    classes, unread = examples.classes or 0, object()

    def changed(targets: Tensor) -> Tensor | None:
        inputs: Any = unread
        try:
            inputs, targets = change(inputs, targets, classes)
        except (AttributeError, TypeError):  # the attack has used the inputs
            return None
        return targets if inputs is unread else None

    new_classes = changed(torch.arange(classes)) if classes else None
    if new_classes is not None:
        results = ((changed(labels[each]), new_classes[labels[each]]) for each in rows)
        if all(result is not None and result.equal(expected) for result, expected in results):
            is_attacked = torch.zeros(len(labels), dtype=torch.bool)
            for each in rows:
                is_attacked[each] = True
            return Relabelling(is_attacked, new_classes)
    raise ConfigError(
        f"attack: can only replace classes in {examples.name}, which is read in batches; keep the examples in memory"
    )
