"""The rule that decides when an override switches off a shortcut.

A class declares something about its methods, for example that ``aggregate`` needs only a sum of the updates, and fedsim
takes a shortcut. **A declaration holds until one of the methods that it describes is overridden**: by a class that does
not repeat the declaration, or by a function that is assigned to the object or to a class of fedsim.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from fedsim.core.user_code.introspection import is_fedsim


class Override(NamedTuple):
    """A method that has ended a declaration."""

    owner: type
    method: str
    is_assigned: bool = False

    @property
    def is_users(self) -> bool:
        """False if the method is fedsim's own."""
        return self.is_assigned or not is_fedsim(self.owner.__module__)

    def __str__(self) -> str:
        return f"{self.owner.__name__}.{self.method}"


def ending_override(
    part: object, methods: Iterable[str], declaration: str = "", *, described: Collection[type] | None = None,
    covers_bases: bool = False,
) -> Override | None:  # fmt: skip
    """Return the override that ends a declaration; None if the declaration holds.

    Args:
        part: a strategy or a local rule, or its class.
        methods: the methods that the declaration describes.
        declaration: the member by which a class repeats it; empty if there is none.
        described: the classes that need not repeat it; by default all of fedsim.
        covers_bases: whether a class declares it for its base classes, too. Otherwise their methods count even if they
            are overridden, because ``super()`` reaches them.
    """
    names, kind = set(methods), part if isinstance(part, type) else type(part)
    if part is not kind and (assigned := names & vars(part).keys()):
        return Override(kind, min(assigned), is_assigned=True)
    for owner in kind.__mro__:
        members = vars(owner)
        if covers_bases and declaration in members:
            break
        originals = members.get("_originals")  # only fedsim's classes have them
        for name in sorted(names & members.keys()):
            # `originals` has what `getattr` returns, which is never the static or class method itself.
            is_static = isinstance(members[name], staticmethod | classmethod)
            if originals is not None and not is_static and members[name] is not originals.get(name):
                return Override(owner, name, is_assigned=True)
            if declaration not in members and (originals is None if described is None else owner not in described):
                return Override(owner, name)
    return None
