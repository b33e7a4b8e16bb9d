"""Reads what a study says that it does not show, and finds the statements that hold for its runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.runs import Run
from fedsim.runs.results import setting_or_choice
from fedsim.studies.definition.study import Limitation
from fedsim.studies.definition.values import value_text

FORM = "{text: All clients are equally fast, when: {compute: constant}}"


def read_limitations(value: Any) -> list[Limitation]:
    """Return the entries under the key ``limitations``; raise a :class:`ConfigError` that names a wrong one."""
    if value is None:
        return []
    if not isinstance(value, list | tuple):
        value = [value]
    found = []
    for each in value:
        entry = each if isinstance(each, Mapping) else {"text": each}
        text, when = entry.get("text"), entry.get("when", {})
        has_text = isinstance(text, str) and text.strip()
        if entry.keys() - {"text", "when"} or not has_text or not isinstance(when, Mapping):
            raise ConfigError(f"limitations={each}: must be text, in quotation marks if it has a colon, or like {FORM}")
        found.append(Limitation(" ".join(str(text).split()), {str(key): wanted for key, wanted in when.items()}))
    return found


def holding(limitations: Sequence[Limitation], groups: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return the texts of the limitations for which some method has all settings of ``when``."""

    def has(run: Run, when: Mapping[str, Any]) -> bool:
        return all(_matches(setting_or_choice(run, key), wanted) for key, wanted in when.items())

    return [each.text for each in limitations if any(has(runs[0], each.when) for runs in groups.values())]


def _matches(value: Any, wanted: Any) -> bool:
    return bool(value == wanted) or (isinstance(wanted, list) and value in wanted)


def unknown_key_warnings(limitations: Sequence[Limitation], groups: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return a line for each key of a ``when`` that is no setting. Those within a part depend on its choice."""
    known = {str(key) for runs in groups.values() for key in runs[0].config}
    given = dict.fromkeys(key.partition(".")[0] for each in limitations for key in each.when)
    return [f"limitations: unknown key {key} in when, {suggest(key, known)}" for key in given if key not in known]


def left_out_notes(limitations: Sequence[Limitation], groups: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return a line for each limitation that does not hold, in which a misspelt key shows."""
    unmet = [each.when for each in limitations if not holding([each], groups)]
    texts = [" and ".join(f"{key}={value_text(wanted)}" for key, wanted in when.items()) for when in unmet]
    return [f"A limitation is left out, because no method has {text}" for text in texts]
