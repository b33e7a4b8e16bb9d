"""Converts the bytes of a user's text file, in any character set, to UTF-8."""

from __future__ import annotations

import codecs
import re

CHARSETS = (
    "utf-8", "utf-8-sig", "utf-16", "utf-32", *(f"cp{number}" for number in range(1250, 1258)),
    "cp874", "cp932", "gb18030", "cp949", "cp950",
)  # fmt: skip
"""Unicode and the code pages of Windows. With more to choose from, chardet misreads more tables."""

_WORD = re.compile(rb"(?<![A-Za-z])[A-Za-z]*+[\x80-\xff][\0\x40-\xff]*")
"""A word with other bytes than ASCII. Without its first two parts, long runs of letters would take quadratic time."""

_WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
"""How UTF-16 and UTF-32 begin. ``_WORD`` would cut their characters apart, and chardet would then ignore the mark."""


def as_utf8(content: bytes, charset: str | None = None) -> tuple[bytes, str]:
    """Return a text as UTF-8, and the character set that it had. ``charset`` applies unless the text is in Unicode.

    Raises:
        ValueError: if it is no text, or none in ``charset``.
    """
    if content.isascii():
        charset = charset or "utf-8"
    elif (found := _guess(content)) is not None and (charset is None or found.startswith("utf")):
        charset = found
    if charset is None:
        raise ValueError("it is no text; save it in UTF-8")
    text = content.decode(charset).encode()
    if text == content or charset == "utf-8-sig":
        charset = "utf-8"
    # Files that were joined have a byte-order mark each. Old exports pad texts with NUL, and end with Ctrl-Z.
    return text.replace(codecs.BOM_UTF8, b"").replace(b"\0", b"").rstrip(b"\x1a"), charset


def _guess(content: bytes) -> str | None:
    """Return chardet's guess. It gets each word that is not ASCII once, because the digits of a table mislead it."""
    import chardet  # commands without such a file start faster

    if not content.startswith(_WIDE_MARKS):
        content = b" ".join(dict.fromkeys(each[0] for each in _WORD.finditer(content)))
    return chardet.detect(
        content, max_bytes=len(content) + 1, prefer_superset=True, compat_names=False, include_encodings=CHARSETS
    )["encoding"]
