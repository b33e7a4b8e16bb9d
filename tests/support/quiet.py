"""The only warnings that the README, the tutorial, the included studies and ``tests/programs`` may print."""

from __future__ import annotations

import logging
import re

import pytest

from fedsim.studies.command import description, included_studies

ALLOWED = {
    "anarchic": {r"methods are allowed to train different numbers.*": "its budget counts updates, and not time"},
    "partition_for_each_seed": {r".*each seed has its own partition.*": "they may also be different non-IID levels"},
    "sites": {r".*column b is constant.*": "the test has put this flaw into its data"},
}
"""For each program, the patterns of its warnings with their reasons."""

OF_SHORT_RUNS = {
    r"the model has not changed: no server step in 0 rounds.*": "the first round outlasts a budget of seconds",
    r".*differ in local work.*": "in two rounds, only the updates of small clients reach an asynchronous server",
}
"""Warnings that are only due to the small budgets with which the tests run the manual and the studies."""

NO_WARNINGS = (
    r"[\w .-]+: \d+% · .*",
    r"(Running|Resuming) .*: .* (client|peer)s?|Next: fedsim .*",
    r"Some examples are held out .*",
    r"data\.path=\S+ \d+ training and .*|  \w.*",
    r"Saving a checkpoint\. .*",
    r"run interrupted at .*",
)
"""Progress, the first and last line of a run, what is done with the data, and the answer to Ctrl-C."""


def check_quiet(program: str, stderr: str, caplog: pytest.LogCaptureFixture | None = None, short: bool = False) -> None:
    """Require that a program has printed and logged no other warnings than those in ``ALLOWED``."""
    logged = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] if caplog else []
    patterns = "|".join([*NO_WARNINGS, *ALLOWED.get(program, ()), *(OF_SHORT_RUNS if short else ())])
    introductions = " ".join(f"{name}: {description(path)}" for name, path in included_studies().items())
    lines = dict.fromkeys(each.removeprefix("fedsim: ") for each in (*stderr.splitlines(), *logged))
    found = [each for each in lines if not re.fullmatch(patterns, each) and each not in introductions]
    assert not found, "\n".join([f"{program} warns:", *found])
