"""Evaluates one model on the examples of each of many clients."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.problems.evaluating.example_sets import ExampleSet
from fedsim.problems.evaluating.measuring import Evaluator

CLIENTS_MEASURED_AT_ONCE = 100
"""Maximum number of clients whose examples are looked up and measured together."""


class EvaluatedPart(NamedTuple):
    """One part of the examples of all clients, such as their test examples."""

    sizes: NDArray[np.int64]
    """The number of each client's examples, ``[clients]``."""
    rows_of: Callable[[NDArray[np.int64]], Tensor]
    """Returns the rows of ``clients [k]`` in the two sets below, in the order of these clients."""
    examples: ExampleSet
    """The set for the loss and the metrics."""
    for_added_metrics: ExampleSet
    """The set for the metrics of ``add_metric``."""


def measure_clients(
    evaluator: Evaluator,
    x: Tensor,
    clients: NDArray[np.int64],
    part: EvaluatedPart,
    added_metrics: Mapping[str, Callable[..., float]],
) -> dict[str, NDArray[np.float64]]:
    """Return the loss and the metrics ``[k]`` of the model ``x`` for ``clients [k]``; NaN without examples."""
    sizes = part.sizes[clients]
    columns = {name: np.full(len(clients), np.nan) for name in (*evaluator.columns, *added_metrics)}
    with_examples = np.flatnonzero(sizes)
    with evaluator.evaluating(x) as forwards:
        for start in range(0, len(with_examples), CLIENTS_MEASURED_AT_ONCE):
            positions = with_examples[start : start + CLIENTS_MEASURED_AT_ONCE]
            rows = part.rows_of(clients[positions])
            measured = evaluator.measure(forwards, part.examples, rows, sizes[positions].tolist())
            for name, values in measured.items():
                # A metric that returns a mapping may bring further columns.
                columns.setdefault(name, np.full(len(clients), np.nan))[positions] = values
        for name, metric in added_metrics.items():
            for position in with_examples:
                inputs, targets = part.for_added_metrics.read(part.rows_of(clients[[position]]))
                columns[name][position] = evaluator.of_model(metric, inputs, targets)
    return columns
