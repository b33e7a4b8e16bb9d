"""Examples that are read when their batch is due, from any object with ``len()`` and an example at each position."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.process.threads import in_calling_thread
from fedsim.core.randomness import cpu_generator, seeded
from fedsim.data.batching.batches import Inputs, inputs_and_target, map_tensors, moved, stacked, stacked_inputs
from fedsim.data.batching.transform_seeds import seed_transforms, seedable
from fedsim.data.hashing import content_sha256
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.data.preprocessing.scaling import Moments, rescaled
from fedsim.data.preprocessing.target_kinds import target_kind

Collate = Callable[[list[Any]], Any]
"""Joins a list of examples to a batch: a mapping, or a tuple of inputs and targets."""

OR_ITEMS = "fedsim.StepProblem takes any items, by Dataset.from_items"
"""The end of a message about examples that cannot be divided into inputs and a label."""

READ_TWICE = 16
"""Number of examples that are read a second time, to detect random transformations."""

TRANSFORM_TRIALS = 32
"""Number of examples on which a transform with its own generator is tried. MONAI's act on a tenth by default."""


@dataclass(frozen=True, eq=False)
class Examples:
    """The examples of a lazy :class:`~fedsim.data.dataset.Dataset`, in place of its tensor ``train_x`` or ``test_x``.

    Attributes:
        source: the user's data set.
        rows: the positions of these examples in ``source``, ``[n]``.
        fingerprint: hashes of the content of ``source`` and of a collated batch.
        collate: the user's function; None stacks the examples, and pads them to the same length.
        targets: kind of the labels.
        label: key of the label in examples that are mappings; None for the usual names.
        features: keys of the inputs in such examples; None for all but the label and ``client``.
        client: key of the natural client in such examples, if there is one.
        labels: the class of each example of ``source``; None if the targets are not classes.
        label_names: the label of each class; None if the labels are the classes.
        classes: number of classes; None if there are none, or if it is not known yet.
        dtype: the dtype of floats in batches.
        device: the device of batches.
        name: name of the data in error messages.
        moments: by which images in 0 to 1 are standardised; None leaves them as they are.
    """

    source: Any = field(compare=False, repr=False)
    rows: NDArray[np.int64]
    fingerprint: tuple[str, ...] = ()
    collate: Collate | None = field(default=None, compare=False)
    targets: str = "classes"
    label: str | None = None
    features: tuple[str, ...] | None = None
    client: str | None = None
    labels: Tensor | None = field(default=None, compare=False)
    label_names: tuple[Any, ...] | None = field(default=None, compare=False)
    classes: int | None = None
    dtype: torch.dtype = field(default=torch.float32, compare=False)
    device: torch.device = field(default=torch.device("cpu"), compare=False)
    name: str = "data"
    moments: Moments | None = None
    unordered: str = field(default="", compare=False, repr=False)
    """A hash of all examples in ``source`` that does not depend on their order."""
    has_random_transform: bool = field(default=False, compare=False, repr=False)
    """The result of :func:`transform_is_random` for ``source``."""

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, _: Any) -> NoReturn:
        raise ConfigError(f"{self.name}: is read in batches, but a part of the run needs all examples as one tensor")

    def subset(self, rows: Tensor | NDArray[np.int64]) -> Examples:
        """Return some of these examples, without reading them."""
        return replace(self, rows=self.rows[np.asarray(rows)])

    def to(self, where: torch.device | torch.dtype) -> Examples:
        """Return examples whose batches are on another device, or have floats of another dtype."""
        return replace(self, dtype=where) if isinstance(where, torch.dtype) else replace(self, device=where)

    def read(self, rows: Tensor, seed: int = 0) -> tuple[Any, Tensor]:
        """Return the inputs and targets of the examples ``rows [k]``, of which there is at least one.

        Random transformations and ``collate`` draw from the global generators of torch, NumPy and Python, which are
        seeded with ``seed``. So the batch is the same in every process. The run's own thread reads it, because a data
        set or a tokenizer need not be safe for threads.

        Raises:
            ConfigError: if an example cannot be read, or has a wrong label.
        """
        return in_calling_thread(partial(self._read, rows, seed))

    def _read(self, rows: Tensor, seed: int) -> tuple[Any, Tensor]:
        positions = self.rows[rows.cpu().numpy()]
        with seeded(seed), self.naming_errors():
            inputs, raw = self.joined(self.items(positions))
            if self.labels is not None and (raw is None or self.collate is None):
                targets = self.labels[positions]
            else:  # collate may sort the batch, so its labels count
                targets = self.as_targets(raw)
            if len(targets) != len(positions):
                raise ConfigError(f"collate must return one target for each of {len(positions)} examples; {OR_ITEMS}")
        values = (*inputs.args, *inputs.kwargs.values())
        if self.moments is not None:
            values = (rescaled(values[0], None, self.moments),)
        is_one_tensor = len(values) == 1 and isinstance(values[0], Tensor)
        batch: tuple[Any, Tensor] = map_tensors((values[0] if is_one_tensor else inputs, targets), self._converted)
        return batch if self.device.type == "cpu" else moved(batch, self.device)

    def _converted(self, tensor: Tensor) -> Tensor:
        return tensor.to("cpu", self.dtype if tensor.is_floating_point() else None)

    def some_rows(self, count: int = 4) -> Tensor:
        """Rows from all parts of the examples, because these may be sorted."""
        return torch.arange(0, len(self), max(1, len(self) // count))[:count]

    def first_batch(self) -> tuple[Inputs, Any]:
        """The inputs, with their names, and the unchecked targets of :meth:`some_rows`."""
        with seeded(0), self.naming_errors():
            return self.joined(self.items(self.rows[self.some_rows().numpy()]))

    def with_collate(self, collate: Collate | None) -> Examples:
        """Return the examples with this ``collate``, and with the hash of a batch in their fingerprint."""
        other = replace(self, collate=collate)
        inputs, targets = other.first_batch()
        batch_sha256 = content_sha256(hashable([inputs.args, inputs.kwargs, targets]))
        return replace(other, fingerprint=(*self.fingerprint[:1], batch_sha256))

    def items(self, positions: NDArray[np.int64]) -> list[Any]:
        """Read the examples at some positions of ``source``. Within ``seeded``, its transform follows that seed."""
        if self.has_random_transform:
            seed = int(torch.randint(2**62, (), generator=cpu_generator()))  # so `has_drawn` shows the augmentation
        else:
            seed = cpu_generator().initial_seed()  # a draw would change the numbers that other transformations get
        seed_transforms(self.source, positions.tolist(), seed)
        return self.unseeded_items(positions)

    def unseeded_items(self, positions: NDArray[np.int64]) -> list[Any]:
        """As :meth:`items`, but a transform goes on with the present state of its own generator."""
        read_many = getattr(self.source, "__getitems__", None)  # as torch's DataLoader; faster for Hugging Face
        return list(read_many(positions.tolist()) if read_many else (self.source[at] for at in positions.tolist()))

    def joined(self, items: list[Any]) -> tuple[Inputs, Any]:
        """Collate examples, and return their inputs and their unchecked targets, or None if there are none."""
        if self.collate is not None:
            return self._divided(self.collate(items))
        inputs, targets = zip(*map(self._divided, items), strict=True)
        padding = target_kind(self.targets).padding
        return stacked_inputs(inputs), None if targets[0] is None else stacked(list(targets), padding)

    def _divided(self, item: Any) -> tuple[Inputs, Any]:
        inputs, target = inputs_and_target(item, self.label)
        if self.collate is None and self.features is not None:
            return Inputs(inputs.args, {name: inputs[name] for name in self.features}), target
        return Inputs(inputs.args, {name: each for name, each in inputs.kwargs.items() if name != self.client}), target

    def as_targets(self, raw: Any) -> Tensor:
        """Check the labels of a batch, and convert them to targets."""
        if raw is None:
            raise ConfigError(
                f"an example has no label; give pairs (x, y), mappings with a key label, or collate; {OR_ITEMS}"
            )
        kind = target_kind(self.targets)
        targets = kind.of_batch(raw, self.classes, self.label_names)
        outside = kind.outside(targets, self.classes)
        if len(wrong := outside[outside != IGNORED]):
            allowed = f"0 to {self.classes - 1}" if self.classes else "0 and more"
            raise ConfigError(f"a batch has the label {int(wrong[0])}; allowed: {allowed}, and {IGNORED} for no label")
        return targets

    @contextmanager
    def naming_errors(self) -> Iterator[None]:
        """Convert any error to a :class:`ConfigError` that names the data."""
        try:
            yield
        except ConfigError as error:
            raise ConfigError(f"{self.name}: {error}") from error.__cause__
        except Exception as error:  # the data set and collate are user code
            raise unreadable_example(self.name, error) from error


def unreadable_example(name: str, error: Exception) -> ConfigError:
    """Return the error for an exception of a user's data set. Raise it from that one, which has the user's line."""
    return ConfigError(f"{name}: an example cannot be read ({type(error).__name__}: {error_text(error)})")


def hashable(value: Any) -> Any:
    """Return an example in a form that :func:`content_sha256` covers completely, and hashes quickly."""
    if isinstance(value, Mapping):
        return {name: hashable(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        are_numbers = all(type(each) in (int, float) for each in value)
        return np.asarray(value) if are_numbers else [hashable(each) for each in value]
    if isinstance(value, Tensor):
        return value if value.layout is torch.strided else value.to_dense()
    return np.asarray(value) if hasattr(value, "__array_interface__") else value  # an image of Pillow


def first_sha256(source: Any, seed: int) -> str:
    """Return the hash of the first examples of a data set, which are read with seeded generators."""
    return _sha256(source, range(min(len(source), READ_TWICE)), seed, seed)


def transform_is_random(source: Any) -> bool:
    """Return whether examples from all parts of a data set depend on the seed of a transform's own generator."""
    if not len(source):
        return False
    for trial in range(TRANSFORM_TRIALS):
        at = [trial * (len(source) - 1) // (TRANSFORM_TRIALS - 1)]
        if seedable(source, at) and _sha256(source, at, trial, 2 * trial) != _sha256(source, at, trial, 2 * trial + 1):
            return True
    return False


def _sha256(source: Any, positions: Sequence[int], seed: int, transform_seed: int) -> str:
    total = hashlib.sha256()
    with seeded(seed):
        seed_transforms(source, positions, transform_seed)
        for position in positions:
            total.update(content_sha256(hashable(source[position])).encode())
    return total.hexdigest()


def is_indexable(value: Any) -> bool:
    """Whether ``value`` can be a data set with an example at each position."""
    return not isinstance(value, (str, Mapping)) and hasattr(value, "__len__") and hasattr(value, "__getitem__")


def as_features(features: Sequence[str] | None) -> tuple[str, ...] | None:
    """Return one name or several as a tuple."""
    return None if features is None else (features,) if isinstance(features, str) else tuple(features)
