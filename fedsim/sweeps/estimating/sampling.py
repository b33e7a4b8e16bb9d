"""Chooses the settings that get a pilot, so that their number does not grow with the number of runs."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.configuration.deriving import Composed
from fedsim.runs.settings import flat_settings

MOST_PILOTS = 6
"""The most pilots of one method with one model. Its other settings get the costs of the most similar ones."""

WITHOUT_COST = ("seed", "out", "overwrite", "group")

UPDATE_RULES = ("local.", "optimizer.", "schedule.", "server.")
"""Real numbers in these groups are rates and coefficients, which change the values of a step, but not its work."""


class Variant(NamedTuple):
    """The settings of a run on which its costs depend, as pairs of key and text."""

    method: str
    model: str
    discrete: frozenset[tuple[str, str]]
    """Choices, counts and switches."""
    real: frozenset[tuple[str, str]]

    @classmethod
    def of(cls, method: str, values: Mapping[str, Any]) -> Variant:
        """Return the variant of a run with the configuration ``values``."""
        discrete, real = set(), set()
        for key, value in flat_settings(values).items():
            if key in WITHOUT_COST:
                continue
            if not isinstance(value, float):
                discrete.add((key, repr(value)))
            elif not key.startswith(UPDATE_RULES):
                real.add((key, repr(value)))
        return cls(method, repr(values["model"]), frozenset(discrete), frozenset(real))

    def distance(self, other: Variant) -> tuple[int, int]:
        """Return in how many discrete and real settings two variants differ."""
        return len(_keys(self.discrete ^ other.discrete)), len(_keys(self.real ^ other.real))


def _keys(pairs: frozenset[tuple[str, str]]) -> set[str]:
    return {key for key, _ in pairs}


class Sample:
    """The pilots for some runs, which are given with the labels of their methods.

    Attributes:
        pilots: the settings of each pilot.
        is_partial: whether some variants have none of their own.
    """

    def __init__(self, runs: Sequence[tuple[str, Composed]]) -> None:
        groups: dict[tuple[str, str], dict[Variant, Composed]] = {}
        for method, run in runs:
            variant = Variant.of(method, run.values)
            groups.setdefault((variant.method, variant.model), {}).setdefault(variant, run)
        self._chosen = {key: _most_unlike(list(group)) for key, group in groups.items()}
        self.pilots = {each: groups[key][each] for key, chosen in self._chosen.items() for each in chosen}
        self.is_partial = any(len(group) > MOST_PILOTS for group in groups.values())

    def siblings(self, variant: Variant) -> list[Variant]:
        """Return the pilots of a variant's method and model."""
        return self._chosen[variant.method, variant.model]

    def nearest(self, variant: Variant) -> list[Variant]:
        """Return the pilots that are most similar to a variant."""
        distances = {each: variant.distance(each) for each in self.siblings(variant)}
        return [each for each, distance in distances.items() if distance == min(distances.values())]


def _most_unlike(variants: list[Variant]) -> list[Variant]:
    if len(variants) <= MOST_PILOTS:
        return variants
    random.Random(0).shuffle(variants)  # otherwise ties would choose the smallest values of a rising list
    chosen = variants[:1]
    while len(chosen) < MOST_PILOTS:
        chosen.append(max(variants, key=lambda each: min(map(each.distance, chosen))))
    return chosen
