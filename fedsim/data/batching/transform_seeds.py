"""Seeds the ``transform`` of a data set if it keeps its own generators, as those of MONAI and Albumentations do."""

from __future__ import annotations

import inspect
import random
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from fedsim.core.randomness import seeded

Seeder = Callable[[Any, int], Any]
"""Seeds an object with a number below ``2**32``."""


def seed_transforms(source: Any, positions: Sequence[int], seed: int) -> None:
    """Seed the transforms of some examples, each differently. The global generators keep their states."""
    if found := seedable(source, positions):
        seeds = random.Random(f"transforms {seed}")
        with seeded(seed):  # restores the global generators, which a user's method of the same name may seed
            for transform, seeder in found:
                seeder(transform, seeds.getrandbits(32))


def seedable(source: Any, positions: Sequence[int]) -> list[tuple[Any, Seeder]]:
    """Return the objects whose own generators the examples at ``positions`` may use, and how each is seeded."""
    # MONAI's ImageDataset and ArrayDataset seed their transforms again for each example, from their own generator.
    of_monai = getattr(sys.modules.get("monai.transforms"), "Randomizable", ())
    found = {}
    for data_set in _data_sets(source, positions):
        candidates = [getattr(data_set, "transform", None)]
        if isinstance(data_set, of_monai):
            candidates.append(data_set)
        for each in candidates:
            kind: type = type(each)
            if (seeder := _seeder(kind)) and not _has_global_generator(each):
                found[id(each)] = each, seeder
    return list(found.values())


def seeding_advice() -> str:
    """Return the line that a user must add for a transform in another place."""
    advice = "seed a transform t in __getitem__: `t.set_random_state(random.getrandbits(32))` for MONAI"
    if "albumentations" in sys.modules:  # too long for all other users
        advice += (
            ", `t.set_random_state(np.random.default_rng(random.getrandbits(32)), random.Random(random.random()))` for "
            "Albumentations"
        )
    return advice


def _data_sets(source: Any, positions: Sequence[int] | None) -> Iterator[Any]:
    """Yield a data set, and those within torch's containers that have the examples at ``positions``; None for all.

    Following the positions spares a batch the transforms of all other clients.
    """
    yield source
    if not isinstance(source, (Subset, ConcatDataset)):
        return
    if positions is None or type(source).__getitem__ not in (Subset.__getitem__, ConcatDataset.__getitem__):
        # A subclass may number its examples in another way, and need not call the constructor.
        for part in vars(source).get("datasets", [vars(source).get("dataset")]):
            yield from _data_sets(part, None)
    elif isinstance(source, Subset):
        yield from _data_sets(source.dataset, [source.indices[at] for at in positions])
    else:
        ends = source.cumulative_sizes
        by_part: dict[int, list[int]] = {}
        for position in positions:
            at = int(position) % ends[-1]  # the indices of a Subset may be tensors, and negative
            number = bisect_right(ends, at)
            start = ends[number - 1] if number else 0
            by_part.setdefault(number, []).append(at - start)
        for number, within in by_part.items():
            yield from _data_sets(source.datasets[number], within)


@lru_cache(maxsize=64)
def _seeder(kind: type) -> Seeder | None:
    """Return the documented call of either library that objects of a class accept; None if there is none."""
    if _accepts(kind, "set_random_state", "seed"):
        return lambda transform, seed: transform.set_random_state(seed=seed)
    # Albumentations' set_random_seed gives all steps the same numbers, so that two flips would always occur together.
    if _accepts(kind, "set_random_state", "random_generator", "py_random"):
        return lambda transform, seed: transform.set_random_state(
            random_generator=np.random.default_rng(seed), py_random=random.Random(seed)
        )
    if _accepts(kind, "set_random_seed", "seed"):
        return lambda transform, seed: transform.set_random_seed(seed=seed)
    return None


def _accepts(kind: type, method: str, *names: str) -> bool:
    try:
        inspect.signature(getattr(kind, method)).bind(None, **dict.fromkeys(names))
    except (AttributeError, TypeError, ValueError):
        return False
    return True


def _has_global_generator(transform: Any) -> bool:
    """Return whether the user has given a transform a global generator, which is seeded already."""
    generators = (random, np.random, np.random.mtrand._rand)
    return any(value is each for value in getattr(transform, "__dict__", {}).values() for each in generators)
