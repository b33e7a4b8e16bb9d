"""Reads the batches of several clients for one step, with as few calls of torch as their examples allow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.data.batching.augmentation import augmented_together
from fedsim.problems.evaluating.example_sets import Pair
from fedsim.problems.examples.client_examples import AUGMENT_KEY
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import client_batch, examples_of


class WantedBatch(NamedTuple):
    """The arguments of :meth:`Supervised.gradient` that determine its batch."""

    client: int
    positions: NDArray[np.int64]
    """Among the client's training examples; not empty."""
    seed: int


class StepBatches:
    """Returns the inputs and targets that :meth:`Supervised.gradient` would use, for the clients of one stack."""

    def __init__(self, problem: Supervised) -> None:
        self._problem = problem
        self._stored, self._augment = examples_of(problem).training, examples_of(problem).augment
        self._reads_together = not self._stored.is_lazy and not problem.redefines(Supervised, "examples", "rows")
        self._rows: dict[int, NDArray[np.int64]] = {}
        """The rows of the training set that each client has."""

    def read(self, wanted: Sequence[WantedBatch]) -> list[Pair]:
        """Return a batch for each item. The tensors of different batches may be views of one."""
        if not self._reads_together or not wanted:
            return [client_batch(self._problem, client, torch.from_numpy(at), seed) for client, at, seed in wanted]
        rows = np.concatenate([self._rows_of(each.client)[each.positions] for each in wanted])
        inputs, targets = self._stored.read(self._stored.placed(torch.from_numpy(rows)))
        if self._augment is not None:
            batches = [(len(each.positions), each.seed ^ AUGMENT_KEY) for each in wanted]
            inputs, targets = augmented_together(inputs, targets, self._augment, batches)
        lengths = [len(each.positions) for each in wanted]
        return list(zip(torch.split(inputs, lengths), torch.split(targets, lengths), strict=True))

    def _rows_of(self, client: int) -> NDArray[np.int64]:
        if client not in self._rows:
            self._rows[client] = self._problem.training_rows(np.array([client])).numpy()
        return self._rows[client]
