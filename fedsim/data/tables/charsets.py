"""Reads a text file of any usual character set as UTF-8."""

from __future__ import annotations

import codecs
import gzip
import re
from pathlib import Path

from fedsim.data.limits import COPIES_OF_TEXT, check_fits, memory_limit

MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark it begins with
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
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
    charset = charset or _detect(content)
    if codecs.lookup(charset).name != "utf-8" or not _is_utf8(content):
        content = content.decode(charset).encode()
    if b"\0" in content and re.search(rb"[\1-\10\16-\31]", content[:4096]):
        raise ValueError("it is no text; save it as CSV in UTF-8")
    # Files that were joined have a byte-order mark each. Old exports pad texts with NUL, and end with Ctrl-Z.
    return content.replace(codecs.BOM_UTF8, b"").replace(b"\0", b"").rstrip(b"\x1a"), charset


def _unpacked_size(path: Path) -> int:
    """Count the bytes in a gzip file without keeping them, until they are too many. Its own count may be wrong."""
    size, limit = 0, memory_limit() / COPIES_OF_TEXT
    with gzip.open(path) as file:
        while size <= limit and (block := file.read(BLOCK)):
            size += len(block)
    return size


def _is_utf8(content: bytes) -> bool:
    if content.isascii():
        return True
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for start in range(0, len(content), BLOCK):
            decoder.decode(content[start : start + BLOCK], final=start + BLOCK >= len(content))
    except UnicodeDecodeError:
        return False
    return True


def _detect(content: bytes) -> str:
    if marked := [name for mark, name in MARKS.items() if content.startswith(mark)]:
        return marked[0]
    head = content[:4096]
    even, odd = head[::2].count(0), head[1::2].count(0)
    if max(even, odd) > max(len(head) / 4, 10 * min(even, odd)):
        return "utf-16-be" if even > odd else "utf-16-le"
    if _is_utf8(content):
        return "utf-8"
    # A few accents do not tell the Western character sets apart, and Windows writes this one.
    words = [each[0] for each, _ in zip(re.finditer(rb"[\x80-\xff]+", content), range(2000), strict=False)]
    are_accents = sum(map(len, words)) < 2 * len(words) or max(map(len, words)) <= 3
    if are_accents and not re.search(rb"[\x81\x8d\x8f\x90\x9d]", content):
        return "cp1252"
    from charset_normalizer import from_bytes

    start = max(0, content.rfind(b"\n", 0, content.find(words[0])))
    lines = [each for each in content[start : start + 2**20].splitlines()[:5000] if not each.isascii()]
    best = from_bytes(b"\n".join(lines)).best()
    if best is None:
        raise ValueError("its character set is unknown; save it as UTF-8, or set data.charset")
    return best.encoding
