"""Compares and sorts the names of sites, classes and categories, which may have several spellings."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from fedsim.core.checks import normal_name, plain_name
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.messages.name_lists import shortened

MOST_QUOTED = 3


def spellings(names: Collection[str], known: Collection[str] = ()) -> dict[str, str]:
    """Map names with the same :func:`normal_name` to one of them, or to that in ``known``.

    Known names stay as they are, so a model that was trained with two forms of a name keeps both.
    """
    normal_last = sorted(names, key=lambda each: each == normal_name(each))
    chosen = {normal_name(each): each for each in (*normal_last, *known)}
    return {each: chosen[normal_name(each)] for each in names} | {each: each for each in known}


def in_order(names: Collection[str]) -> tuple[str, ...]:
    """Sort names, with ``n2`` before ``n10``."""

    def key(name: str) -> tuple[str, str]:
        return re.sub(r"\d+", lambda digits: digits[0].zfill(20), normal_name(name).casefold()), name

    return tuple(sorted(names, key=key))


def check_named_sites(where: str, named: Iterable[str], sites: Iterable[str]) -> None:
    """Reject a setting or file that names only one of two sites that differ in letter case."""
    written = set(map(normal_name, named))
    meant, first = set(map(plain_name, written)), dict[str, str]()
    for site in map(normal_name, sites):
        other = first.setdefault(plain_name(site), site)
        if other != site and plain_name(site) in meant and not {other, site} <= written:
            raise ConfigError(
                f"{where}: the sites {other[:60]!r} and {site[:60]!r} differ only in letter case or underscores; spell "
                "them the same if they are one site, or else name both"
            )


def warn_of_similar_names(where: str, names: Iterable[str]) -> None:
    """Quote the names that differ only in letter case or Unicode form. ``where`` names the file."""
    first_spelling: dict[str, str] = {}
    pairs = []
    for name in dict.fromkeys(names):
        plain = normal_name(name).casefold()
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
