"""Warns of names within one file that are probably two spellings of one name."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable

from fedsim.core.errors import warn_once
from fedsim.core.name_lists import shortened

MOST_QUOTED = 3


def warn_of_similar_names(where: str, names: Iterable[str]) -> None:
    """Quote the names that differ only in letter case or Unicode form. ``where`` names the file."""
    first_spelling: dict[str, str] = {}
    pairs = []
    for name in dict.fromkeys(names):
        plain = unicodedata.normalize("NFKD", name).casefold()
        first = first_spelling.setdefault(plain, name)
        if first != name:
            pairs.append((first, name))
    if not pairs:
        return
    quoted = shortened([_quoted(*pair) for pair in pairs], MOST_QUOTED)
    warn_once(
        f"{where}: names differ only in letter case or Unicode form: {quoted}; "
        "spell them the same if they mean one client, or else rename one"
    )


def _quoted(one: str, other: str) -> str:
    text = f"{one[:60]!r} and {other[:60]!r}"
    if one.casefold() != other.casefold():  # two Unicode forms may look the same
        text += f" (written {one[:60]!a} and {other[:60]!a})"
    return text
