"""Another process gets all of a script's flags for precision, and torch's queries give the script's answers there."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
from support.torch_flags import CHANGES, answers, restored_flags

from fedsim.core.process.settings import adopt_settings, process_settings


def settings_and_answers(change: str) -> tuple[dict[str, Any], dict[str, Any]]:
    with restored_flags():
        CHANGES[change]()
        return pickle.loads(pickle.dumps(process_settings())), answers()


@pytest.mark.parametrize("change", CHANGES)
def test_queries_have_the_answers_of_the_script(change: str) -> None:
    default, (settings, expected) = answers(), settings_and_answers(change)
    assert answers() == default != expected
    for earlier in (dict, *CHANGES.values()):  # a process of Ray may have served another script before
        with restored_flags():
            earlier()
            adopt_settings(settings)
            assert answers() == expected
            assert process_settings() == settings
