"""Keeps a user's attribute or method apart from one of the :mod:`~fedsim.legacy.later_names` of its base class.

A member that can take the place of fedsim's overrides it. So does a public method with wrong arguments, whose call
then fails, unless its own class calls it. Any other is the user's own. The name then has two members: the user's code
gets its own, and fedsim's code gets fedsim's, as with the names that Python mangles.
"""

from __future__ import annotations

import dis
import inspect
import sys
from abc import ABC
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from types import CodeType
from typing import Any

from fedsim.core.arguments import OWN_PREFIX
from fedsim.core.errors import warn_once
from fedsim.legacy.frames import unseen
from fedsim.legacy.later_names import NAMES, VALUES

_MISSING: Any = object()

_ANY = 99
"""A number of arguments that only a method with ``*args`` or ``**kwargs`` takes."""

_STEP_METHODS = ("batches_per_epoch", "local_steps", "run", "make_steps", "one_step")
"""The methods by which a local rule can leave out a batch."""


def separate(cls: Any) -> None:
    """Give a user's class two members for each of the later names that it uses for something else than fedsim."""
    bases, users = [each for each in cls.__mro__ if _is_fedsim(each.__module__)], user_classes(cls)
    later = {name for each in bases for name in NAMES.get(each.__name__, "").split()}
    assigned = {name for each in users for code in codes_of(each) for name in _of_self(code, "STORE_ATTR")}
    # These may also be assigned from outside the class, or by `setattr`.
    assigned |= {name for each in bases for name, types in VALUES.get(each.__name__, {}).items() if not types}
    defined = {name for each in users for name in vars(each)}
    for name in sorted(later & (assigned | defined)):
        if isinstance(vars(cls).get(name), _TwoMembers):
            continue
        ours = next((vars(each)[name] for each in bases if name in vars(each)), _MISSING)
        two = _TwoMembers(cls, name, ours)
        if name == "drop_last" and _reads(cls, name) and not defined.isdisjoint(_STEP_METHODS):
            cls._fedsim_drops_last_itself = True
            two.types = two.types if name in defined else ()  # our constructor would reset the attribute
        own = next((each for each in two.members(cls) if each is not ours), _MISSING)
        is_own = own is not _MISSING and two.is_own(own, in_class=True)
        if is_own and _is_method(own) and _is_method(ours) and not name.startswith("_"):
            if not _reads(cls, name):
                continue
            warn_once(f"{cls.__name__}.{name}: has other arguments than fedsim's {name}, so fedsim does not call it")
        if is_own or (name in assigned and two.is_own(_MISSING, in_class=False)):
            setattr(cls, name, two)


class _TwoMembers:
    """A name that is one member for fedsim's code and another one for all other code."""

    def __init__(self, cls: type, name: str, ours: Any) -> None:
        self.cls, self.name = cls, name
        self.replaced = [vars(cls)[name]] if name in vars(cls) else []
        self.arguments = _argument_counts(ours) if _is_method(ours) else None
        self.is_read_only = isinstance(ours, property) and ours.fset is None
        declared = (VALUES.get(each.__name__, {}).get(name) for each in cls.__mro__ if _is_fedsim(each.__module__))
        is_private = name.startswith("_") and not _is_method(ours)
        self.types = () if is_private else next((each for each in declared if each is not None), None)

    def is_own(self, value: Any, in_class: bool) -> bool:
        """Return whether a member of a class, or an attribute of an object, cannot take the place of fedsim's."""
        if self.types is not None:
            return not (isinstance(value, self.types) or (self.types and isinstance(value, property)))
        if self.arguments is None:
            return _is_method(value) if in_class else self.is_read_only
        if in_class and _is_method(value):
            counts = _argument_counts(value)
            return _ANY not in counts if _ANY in self.arguments else not set(self.arguments) & set(counts)
        is_data = isinstance(value, property) or not (in_class and hasattr(value, "__get__"))
        return is_data and not callable(value)

    def members(self, owner: type) -> Iterator[Any]:
        """Yield the members of this name in the order of inheritance, from the class that has this object on."""
        for each in owner.__mro__[owner.__mro__.index(self.cls) :]:
            member = vars(each).get(self.name, _MISSING)
            if member is not _MISSING:
                yield from member.replaced if isinstance(member, _TwoMembers) else [member]

    def _member(self, owner: type, for_fedsim: bool) -> Any:
        of_fedsim = [vars(each).get(self.name, _MISSING) for each in owner.__mro__ if _is_fedsim(each.__module__)]
        for each in self.members(owner):
            is_own = not any(each is other for other in of_fedsim) and self.is_own(each, in_class=True)
            if is_own != for_fedsim:
                return each
        return _MISSING

    def __get__(self, instance: Any, owner: type) -> Any:
        attributes, member = getattr(instance, "__dict__", {}), _MISSING
        if not _is_fedsim(sys._getframe(1).f_globals.get("__name__")):
            if OWN_PREFIX + self.name in attributes:
                return attributes[OWN_PREFIX + self.name]
            member = self._member(owner, for_fedsim=False)
        if member is _MISSING:
            member = self._member(owner, for_fedsim=True)
            if self.name in attributes and not isinstance(member, property):
                return attributes[self.name]
        with unseen:
            if member is _MISSING:
                raise AttributeError(f"'{owner.__name__}' object has no attribute '{self.name}'")
            return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: Any, value: Any) -> None:
        by_fedsim = _is_fedsim(sys._getframe(1).f_globals.get("__name__"))
        member = _MISSING if by_fedsim else self._member(type(instance), for_fedsim=False)
        # fedsim also restores the user's attributes from checkpoints of releases in which the name was free.
        is_own = self.is_own(value, in_class=False) and not (by_fedsim and self.types is not None)
        is_own = is_own or member is not _MISSING
        if not is_own:
            member = self._member(type(instance), for_fedsim=True)
        if hasattr(member, "__set__"):
            with unseen:
                member.__set__(instance, value)
            return
        if not by_fedsim:
            vars(instance).pop(OWN_PREFIX + self.name, None)
        vars(instance)[OWN_PREFIX + self.name if is_own else self.name] = value

    def __delete__(self, instance: Any) -> None:
        attributes = vars(instance)
        del attributes[OWN_PREFIX + self.name if OWN_PREFIX + self.name in attributes else self.name]


def _is_fedsim(module: Any) -> bool:
    return str(module).partition(".")[0] == "fedsim"


def _is_method(member: Any) -> bool:
    return inspect.isfunction(member) or isinstance(member, (classmethod, staticmethod))


def _argument_counts(method: Any) -> range:
    """Return the numbers of arguments with which a method can be called."""
    parameters = list(inspect.signature(getattr(method, "__func__", method)).parameters.values())
    named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    most = len(named) if len(named) == len(parameters) else _ANY + 1
    bound = not isinstance(method, staticmethod)
    return range(sum(each.default is each.empty for each in named) - bound, most - bound + 1)


def user_classes(cls: type) -> list[type]:
    """Return a class and its bases, without those of fedsim and of the standard library."""
    libraries = {"fedsim", "builtins", "typing"}  # not abc, which is also the module of a class that `type()` makes
    return [each for each in cls.__mro__ if each.__module__.partition(".")[0] not in libraries and each is not ABC]


def codes_of(cls: type, only: str | None = None, without: str | None = None) -> Iterator[CodeType]:
    """Yield the code of the methods and properties that a class defines, and of the functions within them."""
    members = [each for name, each in vars(cls).items() if name != without and only in (None, name)]
    for member in members:
        if isinstance(member, _TwoMembers):
            members += member.replaced
        elif isinstance(member, CodeType):
            yield member
            members += [each for each in member.co_consts if isinstance(each, CodeType)]
        elif isinstance(member, (property, classmethod, staticmethod)):
            members += [getattr(member, name, None) for name in ("fget", "fset", "__func__")]
        elif inspect.isfunction(member):
            members += [member.__code__, getattr(member, "__wrapped__", None)]


def is_used(cls: type, name: str) -> bool:
    """Return whether the user's code in a class and its bases names a member, other than in this member."""
    return any(name in code.co_names for each in user_classes(cls) for code in codes_of(each, without=name))


def _reads(cls: type, name: str) -> bool:
    """Return whether the user's code in a class and its bases reads ``self.name``, other than in this member."""
    codes = (code for each in user_classes(cls) for code in codes_of(each, without=name))
    written = (code for code in codes if code.co_name not in ("__repr__", "__eq__"))  # those of a dataclass read all
    return any(name in _of_self(code, "LOAD_ATTR", "LOAD_METHOD") for code in written)


@cache
def _of_self(code: CodeType, *operations: str) -> frozenset[str]:
    """Return the attributes of ``self`` to which code applies one of these operations."""
    pairs = [(first.argval, then) for first, then in pairwise(dis.get_instructions(code)) if then.opname in operations]
    # Since Python 3.13, one instruction may load two variables.
    return frozenset(
        then.argval for owner, then in pairs if "self" in (owner[-1:] if type(owner) is tuple else [owner])
    )
