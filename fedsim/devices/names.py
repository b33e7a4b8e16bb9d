"""Finds the names of clients in tables of devices and in files of edges.

Two names within one file that differ only in letter case or Unicode form get a warning. A text file of edges or
neighbours takes them as one peer; in all other files they stay two names.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from fedsim.core.checks import plain_name

ClientNames = Callable[[], tuple[str, ...] | None]
"""A function that returns the name of each client in the data; None if the data do not name them."""


def positions_of(wanted: Iterable[str], names: Sequence[str]) -> list[int]:
    """Return the position of each wanted name among ``names``; -1 if it is not there.

    A name may be written with other letter case, spaces or leading zeros, if only one of ``names`` is so similar.
    """
    exact = {name: at for at, name in enumerate(names)}
    plain = [plain_id(name) for name in names]
    counts = Counter(plain)
    similar = {name: at for at, name in enumerate(plain) if counts[name] == 1}
    return [exact[name] if name in exact else similar.get(plain_id(name), -1) for name in wanted]


def plain_id(name: str) -> str:
    """Return a name without the differences of letter case, spaces and leading zeros."""
    return re.sub(r"^0*(\d+?)(\.0*)?$", r"\1", plain_name(name))
