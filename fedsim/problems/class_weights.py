"""Warns about weights of classes that have no effect on some clients."""

from __future__ import annotations

import numpy as np
from torch import nn

from fedsim.data.labels import IGNORED
from fedsim.problems.labelled import LabelledProblem
from fedsim.problems.scoring.losses import CrossEntropy
from fedsim.problems.scoring.measures import MeasureFunction

CHECKED_CLIENTS = 1000
"""Maximum number of clients whose classes are looked up, because a partition may draw the examples on each use."""


def cancelling_weights(problem: LabelledProblem, loss: MeasureFunction) -> str | None:
    """Return a warning if the weights of a loss cancel on some clients of a prepared problem; None if they do not.

    As in torch, a weighted mean divides by the sum of the weights in the batch. If all examples of a client have the
    same weight, the client therefore trains as without weights.
    """
    if isinstance(loss, CrossEntropy) and loss.weights is not None and not loss.by_example:
        key, weights, remedy = "class_weights", np.array(loss.weights), "set problem.loss=weighted_cross_entropy"
    elif isinstance(loss, (nn.CrossEntropyLoss, nn.NLLLoss)) and loss.weight is not None and loss.reduction == "mean":
        key, weights, remedy = "loss", loss.weight.cpu().double().numpy(), 'give the loss reduction="none"'
    else:
        return None
    if np.ptp(weights) == 0 or len(weights) < problem.outputs:
        return None
    clients = np.flatnonzero(problem.samples)[:CHECKED_CLIENTS]
    labels = (problem.labels[problem.training_rows(np.array([client])).numpy()] for client in clients)
    count = sum(len(np.unique(weights[each[each != IGNORED]])) == 1 for each in labels)
    if not count:
        return None
    return (
        f"problem.{key}: the weights of the classes cancel on {count} of {len(clients)} clients, whose examples have "
        f"one class or one weight, because the loss of a batch is divided by the sum of its weights; {remedy}"
    )
