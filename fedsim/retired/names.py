"""The lists of released names that fedsim 0.2.0 had, made from the table that replaces them."""

from __future__ import annotations

from fedsim.legacy.names import ROWS

MOVED = tuple(
    (row.old.partition(".")[2], row.new.partition(".")[2], "=".join(dict.fromkeys((row.name, row.new_name))))
    for row in ROWS
    if row.warns
)
"""Old module, new module and name of what has moved since the first release."""

SUCCESSORS = {
    old: [row.new for row in ROWS if (row.old, row.name) == (old, "*")]
    for old in dict.fromkeys(row.old for row in ROWS if row.name == "*")
}
"""The modules that have taken over names of a module, by this module."""

_NAMED = [row for row in ROWS if row.name != "*" and row.release == "f901ad3"]

RELEASED = {
    old: " ".join(row.name for row in _NAMED if row.old == old) for old in dict.fromkeys(row.old for row in _NAMED)
}
"""Classes, and functions that can be settings, by the module that defined them in commit f901ad3."""
