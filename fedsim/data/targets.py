"""Converts the labels of a whole data set to targets, and splits off test examples by them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.arrays import fixed_split
from fedsim.data.encoding import EARLIER, Encoding
from fedsim.data.labels import as_labels, number_classes


def labels_and_classes(
    name: str, targets: str, train: Any, test: Any, label_names: Iterable[Any] | None, encoding: Encoding | None = None
) -> tuple[list[Tensor], int | None, tuple[Any, ...] | None]:
    """Convert the labels for training and, unless ``test`` is None, for testing.

    Also return the attributes ``classes`` and ``label_names`` of the data set. The arguments are those of
    :meth:`fedsim.Dataset.from_arrays`.
    """
    names = None if label_names is None else tuple(label_names)
    given = encoding if encoding is not None and encoding is not EARLIER and encoding.targets == targets else None
    if targets == "classes":
        if given is not None and names is not None and given.known_labels != names:  # the labels may be positions
            own, _, _ = number_classes(name, train, test, names)
            train, test = (*(np.array(names)[each.numpy()] for each in own), None)[:2]
        return number_classes(name, train, test, given.known_labels if given else names, merge=encoding is EARLIER)
    labels = [as_labels(f"{name}: y_train", targets, train)]
    if test is not None:
        labels.append(as_labels(f"{name}: y_test", targets, test))
    if targets != "sequence":
        return labels, None, names
    known = (given and given.classes) or 2
    return labels, max(*(int(each.max()) + 1 for each in labels), len(names or ()), known), names


def split_rows(name: str, targets: str, labels: Tensor, may_overlap: bool = False) -> tuple[Tensor, Tensor]:
    """Return the positions of the training examples, and of the fifth of each class that is for testing.

    Args:
        name: name of the data in error messages.
        targets: kind of the labels. Without classes, the examples are split as if they were all of one class.
        labels: the targets of all examples.
        may_overlap: whether too few examples for a test set are tested on themselves, such as those of one node.
    """
    split_by = labels.numpy() if targets == "classes" else np.zeros(len(labels), dtype=np.int64)
    train, test = (torch.from_numpy(rows) for rows in fixed_split(split_by))
    if not len(test) and not may_overlap:
        raise ConfigError(f"{name}: every class has fewer than 5 examples, too few for a test set; give x_test")
    if not len(test):
        warn_once(f"{name}: has too few examples for a test set, so test metrics are those of the training examples")
    return train, test if len(test) else train
