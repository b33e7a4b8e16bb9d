"""The examples of a supervised problem, and which of them each client has."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.data.batching.augmentation import augmented
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Spread
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.base import Poison
from fedsim.problems.evaluating.at_clients import EvaluatedPart
from fedsim.problems.evaluating.evaluation_batches import READ_AT_ONCE, pads_without_mask
from fedsim.problems.evaluating.example_sets import ExampleSet, InMainMemory, Pair, example_set
from fedsim.problems.examples.client_split import ClientSplit
from fedsim.problems.examples.device_examples import DeviceExamples
from fedsim.problems.examples.relabelling import Relabelling, relabelling_of
from fedsim.problems.scoring.measures import HALF_PRECISION, has_ignored
from fedsim.problems.torch_modules.calls import ModuleCall

DATA_KEY, AUGMENT_KEY = 0x5DEECE66D, 0x9E3779B9
"""Change the seed of a step, so that a data set's transformations, augmentation and dropout draw different numbers."""


class _Unset(Enum):
    """An enumeration, because its member stays the same object in copies and pickles."""

    UNSET = 0


UNSET: Any = _Unset.UNSET
"""The value of a field that the preparation has not set yet."""

PUBLIC_FIELDS = ("train_x", "train_y", "val_x", "val_y", "test_x", "test_y", "distributed_rows", "val_rows", "spread")
"""The fields of :class:`ClientExamples` that are also attributes of the problem, which users may read and assign."""


@dataclass(frozen=True, eq=False)
class ClientExamples:
    """All examples of a problem. The training examples are stored once, and a client has some of their rows.

    :class:`~fedsim.problems.supervised.Supervised` describes the ``PUBLIC_FIELDS``.

    Attributes:
        split: which of its examples each client holds out.
        holds_out_shared: whether clients hold out examples that the partition gives to several of them.
        given_tests: each client's rows of ``test_x``, if it is tested on these and holds out no examples for this.
        server_rows: the rows of ``train_x`` that belong to the server; None if it gets no share.
        augment: the data's random changes of training batches.
        exact_y: ``train_y`` for evaluations, if its numbers are rounded for a model in half precision.
        before_attack: with ``evaluate_train``, ``train_x`` and ``train_y`` as they were before an attack.
        relabelling: the attack on lazy data, which are not stored and so cannot be changed.
        device_copies: the copies of the training set on a GPU, which all trainers of a pool share.
        device: the device of the module in a copy for a trainer, to which batches must go; None otherwise.
    """

    train_x: Any = UNSET
    train_y: Tensor = UNSET
    val_x: Any = UNSET
    val_y: Tensor = UNSET
    test_x: Any = UNSET
    test_y: Tensor = UNSET
    distributed_rows: NDArray[np.int64] = UNSET
    val_rows: NDArray[np.int64] = UNSET
    spread: Spread = UNSET

    split: ClientSplit = UNSET
    holds_out_shared: bool = False
    given_tests: Spread | None = None
    server_rows: NDArray[np.int64] | None = None
    augment: tuple[str, ...] | None = None
    exact_y: Tensor | None = None
    before_attack: tuple[Tensor, Tensor] | None = None
    relabelling: Relabelling | None = None
    device_copies: DeviceExamples | None = None
    device: torch.device | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "training"}  # without the cache

    # ---- sets of examples ------------------------------------------------------------------------

    @property
    def is_lazy(self) -> bool:
        """Whether the examples are read in batches, and are not in tensors."""
        return isinstance(self.train_x, Examples)

    @cached_property
    def training(self) -> ExampleSet:
        """The whole training set, as clients train on it. It is cached, because every step reads it."""
        if self.device is not None and isinstance(self.train_x, Tensor) and self.train_x.is_cpu:
            return InMainMemory(self.train_x, self.train_y, self.device)
        return example_set(self.train_x, self.train_y, self.relabelling)

    @property
    def unchanged(self) -> ExampleSet:
        """The training set for evaluations: without an attack, and with targets that are not rounded."""
        inputs, targets = self.before_attack or (self.train_x, self.train_y)
        if self.exact_y is not None and not self.is_lazy:  # lazy batches bring their targets
            targets = self.exact_y
        return example_set(inputs, targets)

    @property
    def validation(self) -> ExampleSet:
        """The examples on which the server's model is validated; there may be none."""
        return example_set(self.val_x, self.val_y)

    @property
    def test(self) -> ExampleSet:
        """The test set of the data."""
        return example_set(self.test_x, self.test_y)

    @property
    def of_server(self) -> ExampleSet:
        """The training examples that were set aside for the server."""
        assert self.server_rows is not None
        return example_set(self.train_x, self.train_y).subset(torch.from_numpy(self.server_rows))

    def are_padded_without_mask(self, call: ModuleCall) -> bool:
        """Return whether batches would be padded, with no mask for the module. It reads a sample of ``train_x``."""
        if not isinstance(self.test_x, Examples):
            return False
        if pads_without_mask(self.train_x, call, READ_AT_ONCE):
            return True
        return pads_without_mask(self.test_x, call, len(self.test_x))

    # ---- the examples of clients -----------------------------------------------------------------

    def rows_of(self, clients: NDArray[np.int64], part: str | None) -> Tensor:
        """Return the rows of ``train_x`` with one part of the examples of ``clients [k]``, or for None with all."""
        positions = self.spread.each(clients)  # of each client's examples in `distributed_rows`
        if part is not None:
            positions = [
                of_client[self.split.positions(client, part)]
                for client, of_client in zip(clients.tolist(), positions, strict=True)
            ]
        return torch.from_numpy(self.distributed_rows[np.concatenate(positions)])

    def read_batch(self, rows: Tensor, seed: int | None) -> Pair:
        """Return some rows of the training set. ``seed`` is that of the step, and None outside of training."""
        if seed is None:
            return self.training.read(rows)
        return self.training.read(rows, seed ^ DATA_KEY)

    def augmented(self, batch: Pair, seed: int | None) -> Pair:
        """Return a batch with the data's random changes; unchanged outside of training, where ``seed`` is None."""
        inputs, targets = batch
        if self.augment is None or seed is None or not len(targets):
            return inputs, targets
        return augmented(inputs, targets, self.augment, seed ^ AUGMENT_KEY)

    def evaluated_sizes(self, part: str, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the number of each client's examples in a part, ``[clients]``. ``samples`` are those for training."""
        if part == "training":
            return np.asarray(samples)
        if part == "test" and self.given_tests is not None:
            return self.given_tests.sizes
        return self.split.held_out[part]

    def evaluated_part(
        self, part: str, samples: NDArray[np.int64], part_rows: Callable[[NDArray[np.int64], str], Tensor]
    ) -> EvaluatedPart:
        """Return one part of all clients' examples for an evaluation, given the problem's ``part_rows``."""
        sizes = self.evaluated_sizes(part, samples)
        if part == "test" and self.given_tests is not None:
            return EvaluatedPart(sizes, partial(_all_rows, self.given_tests), self.test, self.test)
        return EvaluatedPart(sizes, lambda clients: part_rows(clients, part), self.unchanged, self.training)

    # ---- changed copies --------------------------------------------------------------------------

    def with_targets(self, data: Dataset, dtype: torch.dtype) -> ClientExamples:
        """Return a copy with the targets of the data for a model of this dtype, and with its validation examples."""
        train_y, test_y, exact_y = data.train_y, data.test_y, None
        if train_y.is_floating_point():
            train_y = train_y.to(dtype)
        if test_y.is_floating_point():
            test_y = test_y.to(dtype)
        if train_y.dtype in HALF_PRECISION:  # only training gets rounded numbers
            exact_y, test_y = data.train_y.float(), data.test_y.float()
        examples = replace(self, train_y=train_y, test_y=test_y, exact_y=exact_y, before_attack=None)
        validation = examples.unchanged.subset(torch.from_numpy(self.val_rows))
        return replace(examples, val_x=validation.x, val_y=validation.y)

    def attacked(
        self, change: Poison, rows_of_attackers: Sequence[Tensor], classes: int, keeps_original: bool
    ) -> ClientExamples:
        """Return a copy in which an attack has changed some rows. With ``keeps_original``, :attr:`unchanged` stays."""
        if self.is_lazy:
            return replace(self, relabelling=relabelling_of(change, self.train_x, self.train_y, rows_of_attackers))
        inputs, targets = self.train_x.clone(), self.train_y.clone()  # other runs may use the same data
        for rows in rows_of_attackers:
            changed_x, changed_y = change(inputs[rows], targets[rows], classes)
            if has_ignored(targets[rows]):
                changed_y = changed_y.where(targets[rows] != IGNORED, IGNORED)
            inputs[rows], targets[rows] = changed_x, changed_y
        before_attack = self.before_attack
        if keeps_original and before_attack is None:
            before_attack = self.train_x, self.train_y
        return replace(self, train_x=inputs, train_y=targets, before_attack=before_attack)

    def copies_on(self, device: torch.device) -> DeviceExamples:
        """Return the object that copies the training set to a device: the shared one if there is one."""
        if self.device_copies is not None and self.device_copies.device == device:
            return self.device_copies
        return DeviceExamples(device)

    def to_device(self, device: torch.device, of_module: torch.device) -> ClientExamples:
        """Return a copy with the training set on a device, if it fits there. The module is on ``of_module``."""
        copies = self.copies_on(device)
        if self.is_lazy:
            inputs, targets = self.train_x.to(device), self.train_y.to(device)
        else:
            inputs, targets = copies.place(self.train_x, self.train_y)
        return replace(self, train_x=inputs, train_y=targets, device_copies=copies, device=of_module)


def check_disjoint(rows_of_all_clients: Tensor) -> None:
    """Reject an attack on data if clients share examples, because it would change those of honest clients, too."""
    if len(rows_of_all_clients) != len(np.unique(rows_of_all_clients.numpy())):
        raise ConfigError("attack: needs a partition in which no two clients have the same example")


def _all_rows(spread: Spread, clients: NDArray[np.int64]) -> Tensor:
    return torch.from_numpy(np.concatenate(spread.each(clients)))
