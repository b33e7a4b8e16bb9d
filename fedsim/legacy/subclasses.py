"""Makes the old methods that a user's class overrides take effect. The first such class loads this module."""

from __future__ import annotations

import dis
import inspect
import sys
from importlib import import_module
from itertools import pairwise
from typing import Any

from fedsim.legacy.aliases import count_arguments, todays_member
from fedsim.legacy.own_names import codes_of, is_used, separate, user_classes
from fedsim.legacy.table import ARGUMENTS, MEMBERS, NOT_CALLED, ROUND_STATE, warn


def adapt(cls: Any, base: type, path: str) -> None:
    """Make the overrides of a user's class take effect under today's names."""
    own, level, frame = dict(vars(cls)), 1, sys._getframe()
    while frame.f_back and (frame.f_globals["__name__"].partition(".")[0] in ("fedsim", "abc")):
        level, frame = level + 1, frame.f_back  # up to the statement that defines the class
    for old, new in MEMBERS.get(path, {}).items():
        is_free = new not in own and old not in ARGUMENTS.get(path, ())
        if is_free and _is_helper(cls, old, new):
            if inspect.getattr_static(cls, new) is inspect.getattr_static(cls, old):  # a base class took it for old
                setattr(cls, new, todays_member(cls, old, new))
        elif is_free and old in own and _fits(own[old], getattr(base, new)):
            warn(f"overriding {old} in {cls.__name__}", f"the name {new}", level)
            setattr(cls, new, own[old])
            if old == "everybody" and own[old] and cls.rounds is base.rounds:  # type: ignore[attr-defined]
                cls.rounds = _published_models
    for old, new in NOT_CALLED.get(path, {}).items():
        if old in own and not any(hasattr(each, old) for each in cls.__bases__) and not is_used(cls, old):
            warn(f"{cls.__name__}.{old} is not called any more: overriding it", f"fedsim.{new}", level)
    if path == "strategy.Synchronous" and any(map(_uses_round_state, own.values())):
        cls.round = property(_round_view, _set_round)
    if path == "devices.network.Network" and "prepare" in own and cls.bandwidths is vars(base)["bandwidths"]:
        warn(f"setting the bandwidths in {cls.__name__}.prepare", "the method bandwidths", level)
        cls.bandwidths = _prepared_bandwidths
    if path == "topology.Topology" and count_arguments(own.get("mixing_matrix")) == 3:
        warn(f"{cls.__name__}.mixing_matrix(nodes, draw)", "mixing_matrix(peers, draw, round)", level)
        method = own["mixing_matrix"]
        cls.mixing_matrix = lambda self, peers, draw, round=0: method(self, peers, draw)
    separate(cls)


def _is_helper(cls: type, old: str, new: str) -> bool:
    """Return whether a user's member has an old name by chance: the user's code uses it, and can do without fedsim's.

    A handler of the first release may be called by its class, too. But it extends fedsim's, or gives tasks to clients.
    """
    classes = [each for each in user_classes(cls) if old in vars(each)]
    if not classes or not is_used(cls, old) or getattr(getattr(cls, new), "__isabstractmethod__", False):
        return False
    reached = [name for code in codes_of(classes[-1], only=old) for name in code.co_names]
    for name in reached:  # also through the user's other methods
        codes = [code for each in user_classes(cls) for code in codes_of(each, only=name) if name != old]
        reached += {each for code in codes for each in code.co_names} - set(reached)
    return not (old in reached or "dispatch" in reached or {"round", "open"} <= set(reached))


def _fits(override: Any, member: Any) -> bool:
    """Return whether a member of a user's class can take the place of one of fedsim."""
    if isinstance(member, property):
        return isinstance(override, (bool, property))
    if inspect.isfunction(member):
        return count_arguments(override) == count_arguments(member)
    return isinstance(override, str if member is None else type(member))


def _published_models(self: Any, fed: Any) -> Any:
    return fed.version


def _prepared_bandwidths(self: Any, clients: int, randomness: Any) -> Any:
    return self.down_bytes_per_second, self.up_bytes_per_second


def _uses_round_state(function: Any) -> bool:
    """Return whether a function, or code within it, has an expression such as ``self.round.number``."""
    code = function.__code__ if inspect.isfunction(function) else function
    if not inspect.iscode(code):
        return False
    loads = pairwise(each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
    owners = [
        first.argval
        for first, then in loads
        if then.opname in ("LOAD_ATTR", "LOAD_METHOD") and then.argval in ROUND_STATE
    ]
    return "round" in owners or any(map(_uses_round_state, code.co_consts))


def _round_view(self: Any) -> Any:
    return import_module("fedsim.retired.rounds").RoundView.of(vars(self)["round"], self)


def _set_round(self: Any, round: Any) -> None:
    vars(self)["round"] = round
