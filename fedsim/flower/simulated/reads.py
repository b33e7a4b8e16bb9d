"""Finds out which keys of a message's configuration a simulated client reads.

``as_strategy`` sends local work there, but Flower's examples take theirs from ``context.run_config``. A simulation must
not charge work that such a client has not done. ``run_config`` itself is not watched: it must stay a plain ``dict``,
because OmegaConf and PyYAML accept no subclass.
"""

from __future__ import annotations

import functools
import linecache
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, Message


class Reads:
    """What a client has read of a configuration."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        """The keys that were read by name."""
        self.is_copied = False
        """Whether the client has gone through all keys. Which of them it then uses is unknown."""

    def __deepcopy__(self, memo: Any) -> Reads:
        return self  # so that reads of a copied message count

    def __reduce__(self) -> tuple[Any, ...]:
        self.is_copied = True  # into another process
        return Reads, ()


def _copying(name: str) -> Any:
    def method(self: _WatchedRecord) -> Any:
        self.reads.is_copied = True
        return getattr(ConfigRecord, name)(self)

    return method


class _WatchedRecord(ConfigRecord):
    """Notes its reads. ``values`` is none: Flower calls it to check the types."""

    reads = Reads()  # of copies, which are not watched

    def __getitem__(self, key: str) -> Any:
        value = super().__getitem__(key)
        if not self.reads.is_copied:
            self.reads.keys.add(key)
        return value

    __iter__, keys, items, copy = map(_copying, ("__iter__", "keys", "items", "copy"))


def watch(message: Message) -> Reads:
    """Return the reads that a client will make of a message's configuration."""
    reads = Reads()
    for name, record in message.content.config_records.items():
        del message.content[name]  # Flower warns if a record is replaced by one of another class
        message.content[name] = watched = _WatchedRecord(dict(record))
        watched.reads = reads
    return reads


def find_alike(key: str, keys: Iterable[str]) -> str | None:
    """Return the one of some keys that means ``key``, such as ``fit.num_epochs`` for ``local-epochs``."""
    alike = [each for each in keys if _meaning(each) == _meaning(key)]
    return min(alike, key=lambda each: (each != key, "local" not in each, len(each), each), default=None)


@functools.cache
def _meaning(key: str) -> tuple[str, ...]:
    """Return the words that tell a key from others: ``("epoch",)`` for ``fit.num_local_epochs``."""
    words = [each.removesuffix("s") for each in re.split("[-_]", key.rpartition(".")[2].lower())]
    return tuple([each for each in words if each not in ("local", "num", "n", "client", "train")] or words)


def find_lines(key: str, files: Iterable[Path]) -> str:
    """Return a text such as `` at client.py:12`` for the lines that read a key of ``run_config``; empty without any."""
    pattern = re.compile(r"run_config\b.*\b" + "[-_]".join(map(re.escape, re.split("[-_]", key.rpartition(".")[2]))))
    lines = ((file, *each) for file in files for each in enumerate(linecache.getlines(str(file)), 1))
    places = [f"{file}:{number}" for file, number, line in lines if pattern.search(line)]
    return f" at {' or '.join(places[:3])}" if places else ""
