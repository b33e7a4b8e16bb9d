"""Converts the labels of a whole data set to targets, and splits off test examples by them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.preprocessing.arrays import fixed_split
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.target_kinds import Known, target_kind


def labels_and_classes(
    name: str, targets: str, train: Any, test: Any, label_names: Iterable[Any] | None, encoding: Encoding | None = None
) -> tuple[list[Tensor], int | None, tuple[Any, ...] | None]:
    """Convert the labels for training and, unless ``test`` is None, for testing.

    Also return the attributes ``classes`` and ``label_names`` of the data set. The arguments are those of
    :meth:`fedsim.Dataset.from_arrays`.
    """
    names = None if label_names is None else tuple(label_names)
    known = Known(names)
    if encoding is not None and encoding.targets == targets:
        known = Known(names, encoding.classes, encoding.known_labels)
    return target_kind(targets).fit(name, train, test, known)


def names_of_classes(classes: Any, label_names: Iterable[Any] | None, targets: str) -> Iterable[Any] | None:
    """Return the ``label_names`` for a number or list of ``classes``; arguments of ``Dataset.from_arrays``."""
    if classes is None:
        return label_names
    if isinstance(classes, list | tuple):
        if targets != "classes" or label_names is not None:
            raise ConfigError(f"classes={classes}: is only for targets=classes without other names; leave it out")
        return classes
    count = target_kind(targets).checked_classes(targets, classes) or 0
    names = range(count) if label_names is None else tuple(label_names)
    if len(names) != count:
        raise ConfigError(f"classes={classes}: there are {len(names)} label_names; give one for each class")
    return names


def split_rows(
    name: str, targets: str, labels: Tensor, may_overlap: bool = False, test_set: str = "x_test"
) -> tuple[Tensor, Tensor]:
    """Return the positions of the training examples, and of the fifth of each class that is for testing.

    Args:
        name: name of the data in error messages.
        targets: kind of the labels. Without strata, the examples are split as if they were all of one class.
        labels: the targets of all examples.
        may_overlap: whether too few examples for a test set are tested on themselves, such as those of one node.
        test_set: what the user can give instead, for the error message.
    """
    strata = target_kind(targets).strata(labels.numpy())
    split_by = np.zeros(len(labels), dtype=np.int64) if strata is None else strata
    train, test = (torch.from_numpy(rows) for rows in fixed_split(split_by))
    if not len(test) and not may_overlap:
        raise ConfigError(f"{name}: every class has fewer than 5 examples, too few for a test set; give {test_set}")
    if not len(test):
        warn_once(f"{name}: has too few examples to hold out a test set, so all are used for training, and in any test")
    return train, test if len(test) else train
