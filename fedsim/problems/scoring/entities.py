"""The F1 score of whole entities, for tags such as ``B-PER``, ``I-PER`` and ``O``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.scoring.measures import Measure

ENTITY_F1 = "entity_f1"


def marks_entities(tags: Sequence[Any]) -> bool:
    """Return whether the names of tags are those of a scheme such as IOB, IOBES or BILOU."""
    return bool(tags) and all(re.fullmatch(r"O|[BIESLU]([-_].+)?", str(each)) for each in tags)


def entity_f1(outputs: Tensor, targets: Tensor, tags: Sequence[str] = ()) -> float:
    """``2 * right / (predicted + true)`` of the entities; a right one has the type and both ends of a true one.

    Same as seqeval's ``f1_score``, with ``L`` and ``U`` read as ``E`` and ``S``. ``tags`` are the names of the classes.
    """
    return _score(*_counts(outputs, targets, tags))


def entity_measure(tags: Sequence[str] = ()) -> Measure:
    """Return :func:`entity_f1` for these tags, as a metric that keeps two numbers of each text."""
    function, summary = (partial(each, tags=tags) for each in (entity_f1, _counts))
    return Measure(ENTITY_F1, function if tags else entity_f1, ("sequence",), False, summary, _score)


def _counts(outputs: Tensor, targets: Tensor, tags: Sequence[str]) -> tuple[Tensor, Tensor]:
    """Return for each text the number of right entities, and that of predicted and true ones together."""
    parts = {
        at: (each[0].translate(str.maketrans("LU", "ES")), each[1:].split("-", 1)[-1]) for at, each in enumerate(tags)
    }
    counts = []
    for guesses, labels in zip(outputs.argmax(-1).tolist(), targets.tolist(), strict=True):
        words = [at for at, label in enumerate(labels) if label != IGNORED]
        found, true = (_entities([parts.get(each[at], ("O", "")) for at in words]) for each in (guesses, labels))
        counts.append((len(found & true), len(found) + len(true)))
    right, total = torch.tensor(counts).T
    return right, total


def _score(right: Tensor, total: Tensor) -> float:
    return 2 * int(right.sum()) / max(1, int(total.sum()))


def _entities(words: list[tuple[str, str]]) -> set[tuple[int, int, str]]:
    """Return the start, end and type of each entity, given the letter and the type of each word's tag."""
    entities, start, previous = set(), 0, ("O", "")
    for at, (letter, kind) in enumerate([*words, ("O", "")]):
        if not (previous[0] in "BI" and letter in "IE" and kind == previous[1]):
            if previous[0] != "O":
                entities.add((start, at, previous[1]))
            start = at
        previous = letter, kind
    return entities
