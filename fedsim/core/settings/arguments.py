"""The settings of an object: its class and the arguments of its constructor, wherever it keeps them.

fedsim wraps its own constructors to see their calls. It sees those of users' classes in ``__new__``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from torch import nn

from fedsim.core.settings.descriptions import (
    SCALARS,
    array_items,
    dotted_name,
    is_dict,
    is_list,
    readable_items,
    scalar,
    short_hash,
    shortened,
)
from fedsim.core.settings.evidence import evidence_in, has_text
from fedsim.core.settings.text_hashes import text_hash
from fedsim.core.user_code.introspection import argument_defaults, attributes_of, is_fedsim, signature

CALLS = "_constructor_calls"
"""The attribute with an object's :class:`Calls`, as JSON. As it is a text, copies, pickles and checkpoints have it,
hashes of data leave it out, and it keeps no argument in memory."""

IN_EFFECT = "_in_effect_"
"""Key in the result of :func:`settings_of` with the values that the object has, where its call does not show them."""


@dataclasses.dataclass
class Calls:
    """What the constructors of an object got. Values are results of :func:`described`."""

    own: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The arguments that were passed to a user's constructor."""
    ids: dict[str, int] = dataclasses.field(default_factory=dict)
    """The ``id`` of those that are objects, to find them among the attributes."""
    ours: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The arguments of the outermost constructor of fedsim."""
    left: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The attributes as this constructor, or the last run, has left them."""
    evidence: dict[str, Any] = dataclasses.field(default_factory=dict)

    @classmethod
    def of(cls, part: Any) -> Calls:
        """Return the calls of an object."""
        return cls(**json.loads(getattr(part, "__dict__", {}).get(CALLS, "{}")))

    def argument_with(self, value: Any) -> str | None:
        """Return the name under which a user's constructor has got this very object; None if it has not."""
        same = (name for name, number in self.ids.items() if number == id(value))  # or one that is freed since
        return next((name for name in same if self.own.get(name) == shortened(described(value, True))), None)

    def store(self, part: Any) -> None:
        """Keep these calls in an object."""
        vars(part)[CALLS] = json.dumps(vars(self))


class _SignatureOfInit:
    """Lets ``inspect.signature``, and so ``help`` and Sphinx, show a class's ``__init__`` in place of ``__new__``."""

    def __get__(self, part: Any, cls: Any) -> inspect.Signature | None:
        if part is not None:
            return None
        is_written = inspect.isfunction(cls.__init__) and cls.__init__.__module__ != "typing"
        return inspect.signature(cls.__init__.__get__(cls)) if is_written else inspect.Signature()


class Recorded:
    """Base of all parts of a run."""

    if not TYPE_CHECKING:  # type checkers must check calls against `__init__`
        __signature__ = _SignatureOfInit()

        def __new__(cls, /, *args, **kwargs):
            """Note the arguments for a user's constructor."""
            if (args or kwargs) and cls.__init__ is object.__init__:
                raise TypeError(f"{cls.__name__}() takes no arguments")
            create = super().__new__
            part = create(cls) if create is object.__new__ else create(cls, *args, **kwargs)
            if (args or kwargs) and has_own_constructor(cls):
                given = _bind(inspect.signature(cls.__init__), args, kwargs)
                own = {name: shortened(described(each, is_own=True)) for name, each in given.items()}
                ids = {name: id(each) for name, each in given.items() if not isinstance(each, SCALARS)}
                Calls(own, ids, evidence=_evidence(given)).store(part)
            return part

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        # A dataclass has no constructor yet. Its fields are its arguments.
        if is_fedsim(cls.__module__) and "__init__" in vars(cls):
            cls.__init__ = _recording(cls.__init__)  # type: ignore[method-assign]


def described(value: Any, is_own: bool = False, owners: tuple[Any, ...] = ()) -> Any:
    """Return an argument as a setting: a plain value, the settings of a part, or the name of anything else.

    Args:
        value: the argument.
        is_own: whether a user's class gets it. A mapping or a path is then no plain value, as it may be any option.
        owners: the objects that contain it.
    """
    if isinstance(value, SCALARS) or (isinstance(value, PurePath) and not is_own):
        return scalar(value)
    inner = functools.partial(described, is_own=is_own, owners=(*owners, value))
    with contextlib.suppress(Exception):  # a user's object may raise anything, and must still be usable
        if any(value is each for each in owners) or isinstance(value, type) or (is_own and hasattr(value, "_fields")):
            pass
        elif isinstance(value, Recorded):
            return settings_of(value, owners)
        elif is_list(value) or isinstance(value, range):
            return list(map(inner, value))
        elif isinstance(value, (set, frozenset)):
            return sorted(map(inner, value), key=repr)
        elif is_dict(value):
            return {"_target_": "dict"} if is_own else {str(name): inner(each) for name, each in value.items()}
        elif hasattr(type(value), "__array__"):
            return inner(array_items(value))
    return {"_target_": dotted_name(value)}


def settings_of(part: Any, owners: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return ``_target_``, all arguments and ``IN_EFFECT`` of an object. Assigned attributes replace arguments."""
    calls, is_own = Calls.of(part), has_own_constructor(type(part))
    fields = [each.name for each in dataclasses.fields(part) if each.init] if dataclasses.is_dataclass(part) else []
    defaults = argument_defaults(type(part))
    called = {name: described(each, is_own) for name, each in defaults.items() if each is not inspect.Parameter.empty}
    called |= calls.own if is_own else calls.ours
    in_effect = {name: each for name, each in calls.ours.items() if not (is_own and name in calls.own)}
    arguments = {*defaults, *called, *calls.ours}
    for name, now in _assigned(part, calls, arguments, is_own, owners).items():
        is_argument = name in fields or not (is_own and isinstance(part, Recorded))
        if is_own and not is_argument and name not in calls.ours and has_text(now) and called.get(name) != now:
            now = text_hash(now)  # the constructor may have found it in the environment, as in `token or TOKEN`
        if name in arguments and (is_argument or called.get(name, ...) == shortened(now)):
            called[name] = now
        in_effect[name] = now
    in_effect = {name: each for name, each in in_effect.items() if called.get(name, ...) != each}
    return {"_target_": dotted_name(part), **called, **({IN_EFFECT: in_effect} if in_effect else {})}


def _assigned(part: Any, calls: Calls, arguments: set[str], is_own: bool, owners: tuple[Any, ...]) -> dict[str, Any]:
    """Return the attributes of an object that differ from ``calls.left``, as settings."""
    assigned = {}
    for name, value in own_attributes(part).items():
        if name in arguments:
            now = described(value, is_own and name not in calls.ours, (*owners, part))
            if now != calls.left.get(name, ...):
                assigned[name] = now
        elif _left(name, value) != calls.left.get(name, _left(name, value)) and name != "jobs":
            assigned[name] = _left(name, value)
    return assigned


def own_attributes(part: Any) -> dict[str, Any]:
    """Return the attributes of an object without its :class:`Calls`."""
    return {name: each for name, each in attributes_of(part).items() if name != CALLS}


def accept(part: Any, names: Iterable[str], calls: Calls) -> None:
    """Store that fedsim, and not the user's program, has given some attributes their present values."""
    attributes = own_attributes(part)
    for name in sorted(attributes.keys() & set(names)):  # the text is in the hash of a script that has the object
        is_whole = name in calls.ours or name == "jobs"  # a strategy keeps `local` in `jobs`
        calls.left[name] = described(attributes[name], owners=(part,)) if is_whole else _left(name, attributes[name])
    calls.store(part)


def replace_arguments(part: Any, arguments: Mapping[str, Any]) -> None:
    """Let the copy of an object count as made with other arguments."""
    if (calls := Calls.of(part)).own:
        calls.own |= {name: shortened(described(each, True)) for name, each in arguments.items() if name in calls.own}
        calls.store(part)


def _left(name: str, value: Any) -> Any:
    return scalar(value) if isinstance(value, SCALARS) and not name.startswith("_") else None


def has_own_constructor(cls: Any) -> bool:
    """Return whether a user has written the constructor of a class."""
    return not is_fedsim(next((each for each in cls.__mro__ if "__init__" in vars(each)), cls).__module__)


_constructing: set[int] = set()
"""The ids of the objects for which a constructor of fedsim is running."""


def _recording(constructor: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(constructor)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if id(self) in _constructing or not isinstance(self, Recorded):
            return constructor(self, *args, **kwargs)
        calls, given, before = Calls.of(self), _bind(signature(constructor), args, kwargs), own_attributes(self)
        owner = next(each for each in type(self).__mro__ if is_fedsim(each.__module__))
        defaults = {name: each for name, each in argument_defaults(owner).items() if each is not inspect._empty}
        calls.ours = {name: described(each, owners=(self,)) for name, each in (defaults | given).items()}
        # To fedsim's constructors, a mapping of OmegaConf is a dictionary of settings, and no object with secrets.
        plain = {name: readable_items(each) if is_dict(each) else each for name, each in given.items()}
        calls.evidence |= _evidence({name: each for name, each in plain.items() if name not in ("data", "model")})
        for name, each in given.items():  # a part that the user's constructor passes on has fedsim's name
            for own in [own for own, number in calls.ids.items() if number == id(each) and isinstance(each, Recorded)]:
                del calls.ids[own]
                calls.own[name] = calls.own.pop(own)
        _constructing.add(id(self))
        try:
            constructor(self, *args, **kwargs)
        except TypeError as error:
            from fedsim.core.messages.usual_names import python_hint  # only a mistake needs the table

            for name in kwargs:
                if name not in argument_defaults(owner) and (hint := python_hint(name, argument_defaults(owner))):
                    error.add_note(f"{name}: {hint}")
            raise
        finally:
            _constructing.remove(id(self))
        return accept(self, own_attributes(self).keys() - before.keys(), calls)

    return construct


def _bind(constructor: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a call by name. If they do not fit, the call itself reports it."""
    parameters = constructor.parameters.values()
    names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][1:]
    rest = next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), "args")
    return dict(zip([*names, *(f"{rest}[{index}]" for index in range(len(args)))], args, strict=False)) | kwargs


def _evidence(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the evidence in arguments, which the object may not keep, and a hash of the weights of modules."""
    objects = {name: each for name, each in given.items() if not isinstance(each, (*SCALARS, Recorded))}
    modules = {name: each for name, each in objects.items() if isinstance(each, nn.Module)}
    weights = {f"{name}.weights": short_hash(described(each.state_dict())) for name, each in modules.items()}
    return evidence_in(objects, given=objects) | weights
