"""Rejects a constructor's setting that was assigned to a part afterwards, unless the assignment takes effect.

The constructor runs twice more, with the given value and with the assigned one. The assignment takes effect if the part
has all that the second call computes differently.
"""

from __future__ import annotations

import copy
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.settings.arguments import Calls, Recorded, described, own_attributes
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.problems.supervised import Supervised
from fedsim.runs.parts import PARTS, find, sections


def check_assignments(run: Any) -> None:
    """Check the parts of a run that is not prepared yet. A supervised problem checks itself."""
    for key in PARTS:
        for part in find(run, key):
            if not isinstance(part, Recorded) or isinstance(part, Supervised):
                continue
            if is_fedsim(type(part).__module__) and hasattr(part, "__post_init__"):
                copy.copy(part).__post_init__()  # a dataclass reads its fields, so these only have to be valid
            calls = Calls.of(part)
            present = {name: each for name, each in own_attributes(part).items() if name in calls.ours}
            constructed = calls.ours | calls.left
            assigned = {name: each for name, each in present.items() if described(each) != constructed[name]}
            for name, value in assigned.items():
                if name in ("server", "aggregator") and isinstance(value, Recorded):
                    setattr(part, name, copy.deepcopy(value))  # as the constructor does: its state belongs to one run
                if not _takes_effect(part, name, assigned):
                    line = f"{key}.{name}: was assigned, but only the constructor applies it; pass {name}=... to it"
                    if not is_fedsim(type(part).__module__):
                        line += ", or rename an attribute of your own"
                    raise ConfigError(line)


def _takes_effect(part: Any, name: str, assigned: dict[str, Any]) -> bool:
    """Return whether one of the assignments to a part takes effect; True if unknown."""
    calls, value = Calls.of(part), assigned[name]
    if name == "local" and _is_kept_rule(part, value):
        return True
    if name == "aggregator" and not isinstance(value, Recorded):  # a function works, unlike in the constructor
        return True
    plain = {key: each for key, each in calls.ours.items() if not any(sections(each))}
    kept = {key: getattr(part, key) for key in calls.ours.keys() & calls.left.keys() - {name}}
    others = {key: each for key, each in assigned.items() if key != name and key in kept}
    old, new = object.__new__(type(part)), object.__new__(type(part))
    ours: Any = next(each for each in type(part).__mro__ if is_fedsim(each.__module__))
    try:
        ours.__init__(old, **(kept | plain | others))
    except Exception:  # it needs an object that the part has not kept, or the user's constructor
        return name in calls.left or ours is not type(part)
    try:
        ours.__init__(new, **(kept | plain | others | {name: value}))
    except Exception:
        if ours is type(part):  # a user's class may allow other values
            raise
        return True
    return hasattr(new, name) and not _is_outdated(part, old, new)  # a constructor may only pass a setting on


def _is_kept_rule(strategy: Any, rule: Any) -> bool:
    """Return whether an attribute ``local`` is the rule that trains, or the argument from which it was derived."""
    calls = Calls.of(strategy)
    if rule is None or rule is getattr(strategy, "jobs", {}).get("train"):
        return True
    if described(rule) == calls.left.get("jobs", {}).get("train"):  # the run has since given a copy its default rate
        return True
    return calls.ours["local"] is not None and calls.argument_with(rule) is not None


def _is_outdated(present: Any, old: Any, new: Any) -> bool:
    """Return whether a value lacks something in which ``new`` differs from ``old``."""
    if old is new:
        return False
    if type(old) is type(new) and (isinstance(old, (dict, Recorded)) or is_fedsim(type(old).__module__)):
        present, old, new = (each if isinstance(each, dict) else own_attributes(each) for each in (present, old, new))
        return any(_is_outdated(present.get(key), old.get(key), new.get(key)) for key in old | new)
    return described(new) not in (described(old), described(present))
