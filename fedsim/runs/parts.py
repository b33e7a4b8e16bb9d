"""The one list of the *parts* of a run: the objects on which its results depend.

The identity hashes their code, checkpoints may contain their classes, sweeps compare them with those of stored runs,
and ``fedsim resume`` checks the code that their settings name.

A new part needs a row in ``PARTS``, its choices in ``conf/GROUP/``, its default in ``conf/config.yaml``, and an
argument and attribute of its owner, such as ``System``. A part of the run itself or of the channel also needs one in
``simulate``, ``Setup`` and ``Assembly``.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import FunctionType, MethodType, NoneType
from typing import Any, NamedTuple

from fedsim.core.settings.config_hash import EXECUTION_KEYS as EXECUTION_KEYS
from fedsim.core.settings.torch_optimizers import TORCH_OPTIMIZER, torch_optimizers
from fedsim.core.user_code.introspection import attributes_of, is_fedsim, is_users


class PartPlace(NamedTuple):
    """Where the object of a configuration group is, and whether it has a state."""

    owner: str | None = None
    """The part, or ``system`` or ``channel``, that has this one as an attribute; None for an attribute of the run."""
    saved: bool = True
    """Whether checkpoints may contain objects of this part."""
    base: str | None = None
    """The class of its objects, as a path below ``fedsim``; None if the owner checks the class."""


PARTS = {
    "problem": PartPlace(saved=False, base="problems.Problem"),
    "data": PartPlace("problem", saved=False),
    "partition": PartPlace("problem", saved=False),
    "model": PartPlace("problem", saved=False),
    "local": PartPlace("strategy", base="client.LocalSGD"),
    "optimizer": PartPlace("local", base="optimizers.Optimizer"),
    "schedule": PartPlace("local", base="optimizers.Schedule"),
    "round": PartPlace("strategy", base="strategy.Round"),
    "server": PartPlace("strategy", base="aggregation.PlainStep"),
    "aggregator": PartPlace("strategy", base="aggregation.Mean"),
    "topology": PartPlace("strategy", base="topology.Topology"),
    "strategy": PartPlace(base="strategy.Strategy"),
    "selection": PartPlace(base="simulation.selection.Selection"),
    "compute": PartPlace("system", saved=False, base="devices.Compute"),
    "network": PartPlace("system", saved=False, base="devices.Network"),
    "availability": PartPlace("system", base="devices.Availability"),
    "faults": PartPlace("system", saved=False, base="devices.Faults"),
    "costs": PartPlace("system", saved=False, base="devices.Costs"),
    "edges": PartPlace("system", saved=False, base="devices.Edges"),
    "compression": PartPlace("channel", base="communication.compression.Compression"),
    "attack": PartPlace("channel", base="communication.attacks.Attack"),
    "privacy": PartPlace("channel", base="communication.privacy.Privacy"),
}
"""All parts, by the name of their configuration group."""


def owned_by(owner: str) -> tuple[str, ...]:
    """Return the parts that are attributes of a part, of ``system`` or of ``channel``."""
    return tuple(name for name, place in PARTS.items() if place.owner == owner)


def with_owners(name: str | None) -> tuple[str, ...]:
    """Return a part and those that contain it, such as ``optimizer, local, strategy``."""
    return () if name is None else (name, *with_owners(PARTS.get(name, PartPlace()).owner))


METHOD_PARTS = tuple(name for name in PARTS if with_owners(name)[-1] in ("strategy", "selection"))
"""The parts that are chosen for each method. The others are the conditions of a comparison."""

IMPORTED_SETTINGS = {"fedsim.data.partitions.FlwrDatasets": "partitioner"}
"""Settings other than ``_target_`` that are imported if they have a dot, by the class of their section."""

ITEMS_SEARCHED = 1000
"""Number of items of a container that :func:`with_nested` looks at. Longer containers are data."""


def objects_of(run: Any, saved: bool = False) -> list[Any]:
    """Return the parts of a run.

    Args:
        run: a simulation, or an :class:`~fedsim.configuration.assemble.Assembly`.
        saved: return only the parts whose objects checkpoints may contain.
    """
    return [each for name, part in PARTS.items() if part.saved or not saved for each in find(run, name)]


def find(run: Any, name: str | None) -> list[Any]:
    """Return the objects of a part: none if its owner has no use for it, and several for a strategy's local rules."""
    if name is None or (name == "channel" and hasattr(run, "compression")):  # an assembly has no channel yet
        return [run]
    owners = find(run, PARTS.get(name, PartPlace()).owner)
    if name == "local":
        return [rule for strategy in owners for rule in strategy.jobs.values()]
    return [found for owner in owners if (found := getattr(owner, name, None)) is not None]


def with_nested(parts: Iterable[Any]) -> list[Any]:
    """Return parts with the objects and functions in their attributes, such as a metric or a rule within a rule.

    Objects of other libraries are left out, unless they extend a class of fedsim.
    """
    from torch import nn

    from fedsim.federation import Federation

    found = list(parts)
    seen, waiting = {id(each): each for each in found}, deque(found)
    while waiting:
        owner = waiting.popleft()
        for value in owner.children() if isinstance(owner, nn.Module) else _contents(owner):
            if id(value) in seen or isinstance(value, (str, int, float, Federation)):  # a federation holds the pool
                continue
            seen[id(value)] = value
            if _is_own_code(value):
                found.append(value)
            elif not isinstance(value, (dict, list, tuple, functools.partial, MethodType, nn.Module)):
                continue
            waiting.append(value)
    return found


def _contents(value: Any) -> Iterable[Any]:
    if isinstance(value, (dict, list, tuple)):
        return islice(value.values() if isinstance(value, dict) else value, ITEMS_SEARCHED)
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType):
        return (value.__self__,)
    return () if isinstance(value, type) else attributes_of(value).values()


def _is_own_code(value: Any) -> bool:
    """Return whether a function, a class, or the class of an object is code of fedsim or of the user."""
    definitions = [value] if isinstance(value, (FunctionType, type)) else type(value).__mro__
    return any(is_fedsim(str(each.__module__)) or is_users(each) for each in definitions)


def sections(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield a configuration, and each mapping in it at any depth, with its dotted key such as ``problem.metrics.0``."""
    if isinstance(value, Mapping):
        yield key, value
    if isinstance(value, (Mapping, list, tuple)):
        for name, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            if not isinstance(each, (str, int, float, NoneType)):  # as most are; the check for a Mapping is slow
                yield from sections(each, f"{key}.{name}" if key else str(name))


def named_code(config: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the key and the dotted name of everything that is imported to build the parts of a configuration."""
    for key, section in sections({name: config.get(name) for name in PARTS}):
        if "_target_" in section:
            target = str(section["_target_"])
            yield key, target
            setting = IMPORTED_SETTINGS.get(target)
            if setting and "." in str(section.get(setting)):
                yield f"{key}.{setting}", str(section[setting])
            make = section.get("make")
            if target in TORCH_OPTIMIZER and isinstance(make, str) and make not in torch_optimizers():
                yield f"{key}.make", make
