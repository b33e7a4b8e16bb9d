"""Walks through the objects that a user's object holds, which may refer to each other in cycles."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Generic, TypeVar

Entry = TypeVar("Entry")


class Walk(Generic[Entry]):
    """An iterator over some roots, and over the parts of each object that the loop enters::

        walk = Walk([settings])
        for value in walk:
            if isinstance(value, dict):
                walk.enter(value, value.values())

    The loop decides what the parts of an object are, and how deep it goes. A hash of data, a comparison of modules and
    a record of settings differ in both. An entry is an object, or a record with an object and its name or depth.

    Args:
        roots: the first entries.
        nearest_first: go level by level. By default, the parts of an object come directly after it.
        skipped: objects that count as entered from the start.
    """

    def __init__(self, roots: Iterable[Entry], nearest_first: bool = False, skipped: Iterable[Any] = ()) -> None:
        self._waiting = deque(roots)
        self._nearest_first = nearest_first
        # The objects are kept, because Python gives the id of a freed one, such as a row of an array, to the next.
        self._entered = {id(each): each for each in skipped}

    def __iter__(self) -> Iterator[Entry]:
        while self._waiting:
            yield self._waiting.popleft()

    def has_entered(self, value: Any) -> bool:
        """Return whether this very object was entered or skipped."""
        return id(value) in self._entered

    def enter(self, value: Any, parts: Iterable[Entry]) -> None:
        """Add the parts of an object to the walk, unless it was entered before."""
        if id(value) not in self._entered:
            self._entered[id(value)] = value
            self.add(parts)

    def add(self, entries: Iterable[Entry]) -> None:
        """Add entries, even if the walk has had them before. The loop must then limit its depth."""
        if self._nearest_first:
            self._waiting.extend(entries)
        else:
            self._waiting.extendleft(reversed(list(entries)))


def each_once(
    roots: Iterable[Any], parts: Callable[[Any], Iterable[Any]], skipped: Iterable[Any] = ()
) -> Iterator[Any]:
    """Yield the roots and all objects below them, each once. An object is yielded before its ``parts`` are read."""
    walk = Walk(roots, skipped=skipped)
    for value in walk:
        if not walk.has_entered(value):
            yield value
            walk.enter(value, parts(value))
