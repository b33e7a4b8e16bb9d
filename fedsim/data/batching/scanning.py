"""Reads a lazy data set once, without keeping it, for its labels, its natural clients and its fingerprint."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import inputs_and_target
from fedsim.data.batching.examples import Examples, first_sha256, hashable, transform_is_random
from fedsim.data.batching.transform_seeds import seed_transforms, seeding_advice
from fedsim.data.hashing import content_sha256
from fedsim.data.preprocessing.arrays import as_array, fixed_split
from fedsim.data.preprocessing.labels import client_texts
from fedsim.data.preprocessing.target_kinds import Kept, Known, target_kind
from fedsim.data.splitting.assignment import assign_test, assign_training, known_test_clients


class Scan(NamedTuple):
    """What one pass over the examples for training or for testing has found."""

    sha256: str
    labels: Any
    """The label of each example, if its kind keeps them; otherwise None."""
    clients: list[Any]
    largest: int
    """The largest class in the targets of sequences."""
    unordered: str = ""
    """A hash that does not depend on the order of the examples."""


def lazy_fields(
    parts: list[Examples], labels: Sequence[Any], clients: Any, fingerprint: str | None, test_clients: Any = None
) -> dict[str, Any]:
    """Return the arguments of a lazy :class:`~fedsim.data.dataset.Dataset`.

    Args:
        parts: the examples for training, and those for testing if there are any.
        labels: for each part its labels, or None if they must be read.
        clients: natural clients of the training examples; None if there are none, or if the examples contain them.
        fingerprint: a text that identifies the examples; None hashes them.
        test_clients: the same as ``clients`` for the test examples.
    """
    first = parts[0]
    name, kind = first.name, target_kind(first.targets)
    scans = [_scan(part, given, fingerprint, part is first) for part, given in zip(parts, labels, strict=True)]
    known, largest = Known(first.label_names, first.classes), max(scan.largest for scan in scans)
    ys, classes, names = kind.fit_lazy(name, [scan.labels for scan in scans], largest, known)
    strata = kind.strata(ys[0].numpy()) if ys else None
    ys = ys or [torch.zeros(len(part), dtype=torch.int64) for part in parts]  # so that partitions can count them
    clients = scans[0].clients if first.client else clients
    assigned = rows, ids, client_names, notes = assign_training(name, clients, len(first), len(parts) > 1)
    if test_clients is None and len(parts) > 1 and len(scans[1].clients) == len(parts[1]):
        test_clients = known_test_clients(scans[1].clients)
    of_test, tested = assign_test(name, test_clients, len(parts[-1]))
    _check_counts(parts, ys, ids if rows is None else None)
    parts = [_scanned(part, scan, y, Known(names, classes)) for part, scan, y in zip(parts, scans, ys, strict=True)]
    for at, each in enumerate((assigned, of_test)):
        if each.rows is not None:
            parts[at], ys[at] = parts[at].subset(each.rows), ys[at][each.rows]
    if is_split_off := len(parts) == 1:
        train, test = fixed_split(np.zeros(len(parts[0]), dtype=np.int64) if strata is None else assigned.of(strata))
        if not len(test):
            raise ConfigError(f"{name}: every class has fewer than 5 examples, too few for a test set; give test")
        parts, ys = [parts[0].subset(train), parts[0].subset(test)], [ys[0][train], ys[0][test]]
        if ids is not None:
            ids, tested = ids[train], client_texts(ids[test], client_names)
    return {
        "train_x": parts[0], "train_y": ys[0], "test_x": parts[1], "test_y": ys[1], "classes": classes, "name": name,
        "train_ids": ids, "targets": first.targets, "label_names": names, "client_names": client_names,
        "test_clients": tested, "notes": notes + of_test.notes, "test_is_split_off": is_split_off,
        "ties": assigned.ties,
    }  # fmt: skip


def _check_counts(parts: list[Examples], labels: list[Tensor], ids: Tensor | None) -> None:
    """Require a label for each example, and if there are ``ids``, a client for each training example."""
    name = parts[0].name
    if ids is not None and len(ids) != len(parts[0]):
        raise ConfigError(f"{name}: there are {len(parts[0])} examples, but {len(ids)} clients")
    for y, part in zip(labels, parts, strict=True):
        if len(y) != len(part):
            raise ConfigError(f"{name}: there are {len(part)} examples, but {len(y)} labels")


def _scanned(part: Examples, scan: Scan, labels: Tensor, known: Known) -> Examples:
    """Return examples with their hashes, labels and classes."""
    with part.naming_errors():
        has_random_transform = transform_is_random(part.source)
    return replace(
        part,
        has_random_transform=has_random_transform,
        fingerprint=(scan.sha256,),
        unordered=scan.unordered,
        labels=labels if part.targets == "classes" else None,
        label_names=known.names,
        classes=known.classes,
    ).with_collate(part.collate)


def _scan(part: Examples, labels: Any, fingerprint: str | None, is_training: bool) -> Scan:
    """Read all examples, unless the arguments already have everything that the pass would find."""
    with part.naming_errors():
        _check_repeatable(part)
        client = _checked_keys(part, is_training)
    batch_labels = part.first_batch()[1]
    with part.naming_errors():
        kept = target_kind(part.targets).kept(lambda: part.as_targets(batch_labels), part.classes)
    needs_labels, needs_classes = labels is None and kept is Kept.LABELS, kept is Kept.LARGEST
    is_collated = part.collate is not None and batch_labels is not None
    total, found, clients, largest, summed = hashlib.sha256(), [], [], 0, 0
    if fingerprint is None or needs_labels or needs_classes or client:
        with seeded(0), part.naming_errors():
            seed_transforms(part.source, range(len(part)), 0)
            for position in range(len(part)):
                item = part.source[position]
                if fingerprint is None:
                    total.update((digest := content_sha256(hashable(item))).encode())
                    summed += int(digest, 16)
                if client and (is_training or client in item):
                    clients.append(item[client])
                if needs_classes:
                    largest = max(largest, int(part.as_targets(part.joined([item])[1]).max()))
                elif needs_labels:
                    found.append(_label(part, item, is_collated))
    sha256 = total.hexdigest() if fingerprint is None else str(fingerprint)
    return Scan(sha256, found if needs_labels else labels, clients, largest, f"{summed:x}" if summed else sha256)


def _check_repeatable(part: Examples) -> None:
    if first_sha256(part.source, 0) != first_sha256(part.source, 0):
        raise ConfigError(
            "an example changed when it was read a second time with the same seed; keep no state in the data set and "
            f"use the global random generators, or {seeding_advice()}"
        )


def _checked_keys(part: Examples, is_training: bool) -> str | None:
    """Check that the first example has the named keys. Return that of the client, which test examples may lack."""
    with seeded(0):
        example = part.source[0]
    keys = list(example) if isinstance(example, Mapping) else []
    client = part.client if is_training or part.client in keys else None
    for key in (part.label, client, *(part.features or ())):
        if key is not None and key not in keys:
            raise ConfigError(f"an example has no key {key}, {suggest(key, keys) if keys else 'it is no mapping'}")
    return client


def _label(part: Examples, item: Any, is_collated: bool) -> Any:
    """Return the label of one example as plain values. With ``is_collated``, it is taken from a batch of one."""
    label = part.joined([item])[1][0] if is_collated else inputs_and_target(item, part.label)[1]
    if label is None:
        part.as_targets(None)  # raises ConfigError
    return as_array("a label", label).tolist()
