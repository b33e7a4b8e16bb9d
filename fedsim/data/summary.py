"""Says what was read from a user's files."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedsim.data.dataset import Dataset

WARNING = "warning: "
"""The beginning of a note that was also logged as a warning."""

LISTED = 8
"""Number of names after which a list in a message is cut short."""


def summary(data: Dataset) -> tuple[str, ...]:
    """Return a line about examples, classes and clients, followed by the notes of the reader."""
    unit = {"table": "rows", "images": "images", "texts": "texts"}.get(data.encoding.inputs["kind"], "examples")
    parts = [f"{len(data.train_y):,} training and {len(data.test_y):,} test {unit}"]
    if len(data.shape) > 1 or (data.shape and unit == "examples"):
        parts[0] += f" of shape {list(data.shape)}"
    names = f" ({listed(data.label_names)})" if data.label_names else ""
    if data.targets == "classes":
        parts.append(f"{data.classes:,} classes{names}")
    elif data.targets != "sequence":
        parts.append(counted(data.outputs, "number" if data.targets == "numbers" else "label") + f" to predict{names}")
    if data.train_ids is not None:
        ids = data.train_ids.unique().tolist()
        clients = ids if data.client_names is None else [data.client_names[each] for each in ids]
        parts.append(f"{counted(len(ids), 'client')} ({listed(clients)})")
    return (f"{data.name}: {', '.join(parts)}", *(f"  {each}" for each in data.notes))


def listed(names: Iterable[Any], limit: int | None = LISTED) -> str:
    """Return the first ``limit`` names on one line, and how many others there are."""
    every = list(names)
    first = ", ".join(map(shown, every[:limit]))
    return first if limit is None or len(every) <= limit else f"{first} and {len(every) - limit:,} more"


def shown(value: Any) -> str:
    """Return a user's text for a message: short, on one line, and without characters that control a terminal."""
    text = str(value)
    return "".join(each if each.isprintable() else " " for each in text[:60]) + ("..." if len(text) > 60 else "")


def counted(number: int, noun: str) -> str:
    """Return a number with a noun, such as ``1 row`` or ``1,200 rows``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
