"""Upgrades the content of a run's ``encoding.json``."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

from fedsim.core.disk.files import open_plain


def upgraded_encoding(content: dict[str, Any], directory: Path) -> dict[str, Any]:
    """Return the content of the file in a run's directory as it is written today.

    Other entries that old files lack have the defaults of ``ModelInterface``. Damage is left for the reader to report.
    """
    data, model = content.get("data"), content.get("model")
    if isinstance(data, dict) and isinstance(inputs := data.get("inputs"), dict):
        # From 0.3.0 to 0.13.0, `reading` has named the release whose rules for tables a resume followed.
        inputs = {key: each for key, each in inputs.items() if key != "reading"}
        if isinstance(form := inputs.get("format"), dict) and "guessed_charset" not in form:
            inputs["format"] = form | {"guessed_charset": None if form.get("charset") else _logged_charset(directory)}
        content = content | {"data": data | {"inputs": inputs}}
    if isinstance(model, dict) and model.get("pretrained_on") and not model.get("template_date"):
        # Before 0.4.0, a chat template got the day of the run, with which its log begins.
        with suppress(OSError, ValueError), open_plain(directory / "run.log") as log:
            first_day = date.fromisoformat(log.read(10).decode())
            content = content | {"model": model | {"template_date": str(first_day)}}
    return content


def _logged_charset(directory: Path) -> str | None:
    """Return the character set that a release up to 0.14.0 has guessed; None if its log names none, or several."""
    try:
        with open_plain(directory / "run.log") as log:
            first_start = log.read(2**20).partition(b" run resumed ")[0]
    except OSError:
        return None
    guesses = set(re.findall(rb" INFO +read as ([\w-]+)", first_start)) - {b"utf-8-sig", b"utf-16", b"utf-32"}
    return guesses.pop().decode() if len(guesses) == 1 else None
