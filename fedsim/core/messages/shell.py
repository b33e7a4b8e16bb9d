"""Quoting of the words of commands that fedsim prints, so that they can be pasted into a shell."""

from __future__ import annotations

import os
import re
import shlex


def quoted(text: str | os.PathLike[str], literally: bool = False) -> str:
    """Return a text in quotes, so that Hydra reads exactly this text.

    Args:
        text: the text or path.
        literally: True if ``${...}`` in the text is plain text; False if it refers to the value of another key.
    """
    text = str(text)
    if literally:  # before each "${", double the backslashes, and add one more
        text = re.sub(r"(\\*)\$\{", lambda found: f"{found[1] * 2}\\${{", text)
    # Double the backslashes before each quotation mark and at the end, and add one more before each mark.
    return '"' + re.sub(r'(\\*)("|\Z)', lambda found: found[1] * 2 + found[2].replace('"', '\\"'), text) + '"'


def override(key: str, text: str | os.PathLike[str]) -> str:
    """Return ``key=text`` as one word of a shell, which sets the key to exactly this text or path."""
    text = str(text)
    is_value = re.fullmatch(r"null|true|false|nan|-?inf|[-+.\d][-+.\de_]*", text, re.I)  # Hydra would convert these
    is_plain = re.fullmatch(r"[\w./+-]+( [\w./+-]+)*", text, re.A) and not is_value
    return shlex.quote(f"{key}={text if is_plain else quoted(text, literally=True)}")
