"""Reads a text file of any usual character set as UTF-8."""

from __future__ import annotations

import gzip
from pathlib import Path

from fedsim.core.disk.decoding import as_utf8
from fedsim.data.limits import COPIES_OF_TEXT, check_fits, memory_limit

BLOCK = 2**24


def read_utf8(where: str, path: Path, charset: str | None = None) -> tuple[bytes, str]:
    """Return the content of a file, which may be packed by gzip, as UTF-8, and the character set that it had.

    Raises:
        ConfigError: if the file is too large for the memory.
        ValueError: if it is no text.
    """
    is_packed = path.suffix.lower() == ".gz"
    size = _unpacked_size(path) if is_packed else path.stat().st_size
    check_fits(where, f"{size / 1e9:.1f} GB of text" + (" or more" if is_packed else ""), COPIES_OF_TEXT * size)
    content = gzip.decompress(path.read_bytes()) if is_packed else path.read_bytes()
    return as_utf8(content, charset)


def _unpacked_size(path: Path) -> int:
    """Count the bytes in a gzip file without keeping them, until they are too many. Its own count may be wrong."""
    size, limit = 0, memory_limit() / COPIES_OF_TEXT
    with gzip.open(path) as file:
        while size <= limit and (block := file.read(BLOCK)):
            size += len(block)
    return size
