"""Divides a class or function of a script or notebook into its code and its values.

A value leaves the hash only if it is recorded. All else stays in it, because no hash of a file covers a script.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import count
from typing import Any

from typing_extensions import override

from fedsim.core.user_code.introspection import is_users
from fedsim.runs.provenance.code.digest import Digest, Variable
from fedsim.runs.provenance.code.plain_values import Leaf, ValueFinder, is_visible, items_of, recorded


class CodeDigest(Digest):
    """The hash of a definition without the values that it reads. Without any, it is that of :class:`Digest`.

    Args:
        definition: a class or function.
        folder: that of the script; None for a notebook.
        is_data: whether the definition gives data. A study tells data apart by this hash, and not by their names. So
            only global variables leave it, which are the same for all definitions.

    Attributes:
        values: as a run stores them, by names such as ``__main__.args.mu``.
    """

    def __init__(self, definition: Any, folder: str | None = None, is_data: bool = False) -> None:
        self.values: dict[str, str] = {}
        self._folder, self._is_data = folder, is_data
        self._finder = ValueFinder(with_definitions=False)  # the digest comes to them itself
        self._leaves: dict[tuple[int, str], list[Leaf]] = {}
        """Those of each variable, by the id of its owner and its name."""
        self._taken: dict[int, set[str]] = defaultdict(set)
        """The keys of the recorded values, by the id of the object that has them."""
        super().__init__(definition)

    @override
    def _of_variable(self, variable: Variable) -> Any:
        if not is_visible(variable.name.rpartition(".")[2]) or (self._is_data and not variable.is_global):
            return variable.value
        place = id(variable.owner), variable.name
        if place not in self._leaves:
            self._leaves[place] = self._record(variable)
        if any(each.holder is None for each in self._leaves[place]):
            return "a value", *_own_classes(variable.value)
        return variable.value

    @override
    def _entries(self, holder: Any, entries: Mapping[Any, Any]) -> Mapping[Any, Any]:
        taken = self._taken.get(id(holder))
        if not taken:
            return entries
        rest = {key: each for key, each in entries.items() if key not in taken}
        return rest | {
            key: classes for key, each in entries.items() if key in taken and (classes := _own_classes(each))
        }

    @override
    def _parts(self, value: Any) -> tuple[Any, ...]:
        # A part of a configuration of OmegaConf may refer to the rest, which is not recorded.
        if id(value) in self._finder.converted and getattr(value, "_parent", None) is None:
            return type(value), self._finder.converted[id(value)][1]
        return super()._parts(value)

    def _record(self, variable: Variable) -> list[Leaf]:
        """Add the values in a variable, and return them. Namesakes, as in two closures, are numbered."""
        for number in count(1):
            name = f"__main__.{variable.name}"
            if number > 1:
                name += f"#{number}"
            leaves = self._finder.leaves(name, variable.value)
            found = recorded(name, [*leaves, *_orders(leaves)], self._folder)
            if found.keys().isdisjoint(self.values):
                break
        self.values |= found
        for each in leaves:
            if each.holder is not None:
                self._taken[id(each.holder)].add(each.key)
            if type(attributes := getattr(each.holder, "__dict__", None)) is dict and each.key in attributes:
                self._taken[id(attributes)].add(each.key)  # pydantic's pickle has this dictionary within its state
        return leaves


def _own_classes(value: Any) -> tuple[type, ...]:
    """Return the user's classes of a value. The member of an enumeration is recorded only by its name."""
    return tuple(
        dict.fromkeys(kind for kind in map(type, items_of(value)) if kind.__module__ != "builtins" and is_users(kind))
    )


def _orders(leaves: list[Leaf]) -> list[Leaf]:
    """Return the order of the keys of each dictionary as a further value, because code may loop over them."""
    holders = {each.name.removesuffix(each.key): each.holder for each in leaves if isinstance(each.holder, dict)}
    return [Leaf(f"{name}keys()", list(map(str, filter(is_visible, each))), None, "") for name, each in holders.items()]
