"""Keeps the strings in a program's objects out of checkpoints, because any of them may be a password.

The program makes them again when it resumes the run. So a checkpoint has only their places, and a short hash.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from torch import nn

from fedsim.core.errors import warn_once
from fedsim.core.settings.arguments import CALLS, Calls, Recorded
from fedsim.core.settings.descriptions import SCALARS, is_dict, readable_items
from fedsim.core.user_code.introspection import attributes_of, is_fedsim
from fedsim.runs.storage.given_model import layer_entries
from fedsim.runs.storage.given_objects import MOST, entries_of, entry_name
from fedsim.runs.storage.serialization import Text, TextReference


class GivenTexts:
    """The strings and bytes in and below ``roots`` before the run starts. Keys of dictionaries do not count.

    Args:
        roots: objects by name.
        shared: objects that are not read, unless they are roots.
        public: strings that fedsim's own state has, too.
    """

    def __init__(self, roots: Mapping[str, Any], shared: Iterable[Any], public: Iterable[Text] = ()) -> None:
        self._texts: dict[str, Text] = {}
        self._owners: list[tuple[Any, list[str]]] = []
        """The objects that have strings, each with their places."""
        self._public = set(public)
        seen = {id(each): each for each in shared if not any(each is root for root in roots.values())}
        waiting = deque((name, each, False) for name, each in roots.items())
        while waiting and len(seen) < MOST:
            name, owner, is_ours = waiting.popleft()
            if id(owner) in seen:
                continue
            seen[id(owner)], places, entries = owner, [], _entries(owner)
            ours = _our_keys(owner, entries, is_ours)
            for index, (key, each) in enumerate(entries.items()):
                if type(each) in (str, bytes) and key in ours:
                    self._public.add(each)
                elif type(each) in (str, bytes):
                    places.append(entry_name(name, key, index))
                    self._texts[places[-1]] = each
                elif not isinstance(each, SCALARS):
                    waiting.append((entry_name(name, key, index), each, key in ours))
            if places:
                self._owners.append((owner, places))

    def references(self) -> dict[Text, TextReference]:
        """Return what a checkpoint has in place of each string that the run has left in one of its objects."""
        found: dict[Text, TextReference] = {}
        for owner, places in self._owners:
            kept = {each for each in _entries(owner).values() if type(each) in (str, bytes)} - self._public
            for place in places:
                if (text := self._texts[place]) in kept:
                    found.setdefault(text, (_short_hash(text), []))[1].append(place)
        return found

    def find(self, short_hash: int, places: list[str]) -> Text:
        """Return the string of a reference. If the program no longer has it, return what is in its place now."""
        present = [self._texts[each] for each in places if each in self._texts]
        for text in present:
            if _short_hash(text) == short_hash:
                return text
        warn_once(f"{places[0]}: is not the same string as at the run's start; the run goes on with the present one")
        return present[0] if present else ""


def _our_keys(owner: Any, entries: Mapping[Any, Any], is_ours: bool) -> Collection[Any]:
    """Return the entries that fedsim has set, given whether it has set ``owner``. A resume needs their old strings."""
    if isinstance(owner, (dict, list, tuple, set, frozenset)):
        return entries if is_ours else ()
    constructed = Calls.of(owner).left if isinstance(owner, Recorded) else {}
    if not is_fedsim(type(owner).__module__):
        return {*constructed, CALLS, "sha256"}
    if constructed:  # the program may have added attributes since
        return {*constructed, "sha256", *(each for each in entries if each.startswith("_"))}
    return entries


def _entries(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, nn.Module):
        return layer_entries(value)
    if isinstance(value, Recorded):
        return attributes_of(value)
    if isinstance(value, (set, frozenset)):
        return dict(enumerate(sorted(each for each in value if type(each) is str)))
    if (entries := entries_of(value)) is not None:
        return entries
    return readable_items(value) if is_dict(value) else {}


def _short_hash(text: Text) -> int:
    """Return 16 bits, which are too few to confirm a guessed password."""
    return zlib.crc32(ascii(text).encode()) & 0xFFFF
