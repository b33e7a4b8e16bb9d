"""Converts the bytes of a user's text file, in any character set, to UTF-8."""

from __future__ import annotations

import codecs


def as_utf8(content: bytes, charset: str | None = None) -> tuple[bytes, str]:
    """Return a text as UTF-8, and the character set that it had. ``charset`` applies unless the text is in Unicode.

    Raises:
        ValueError: if it is no text, or none in ``charset``.
    """
    import chardet  # commands without such a file start faster

    # UTF-7 and HZ would give a meaning to sequences of ASCII, such as "~{ab~}".
    found = chardet.detect(
        content, max_bytes=len(content) + 1, prefer_superset=True, compat_names=False, exclude_encodings=["utf-7", "hz"]
    )["encoding"]
    if found is not None and (charset is None or found.startswith("utf")):
        charset = found
    if charset is None:
        raise ValueError("it is no text; save it in UTF-8")
    text = content.decode(charset).encode()
    if text == content or charset == "utf-8-sig":
        charset = "utf-8"
    # Files that were joined have a byte-order mark each. Old exports pad texts with NUL, and end with Ctrl-Z.
    return text.replace(codecs.BOM_UTF8, b"").replace(b"\0", b"").rstrip(b"\x1a"), charset
