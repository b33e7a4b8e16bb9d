"""Every setting of every choice with values that make no sense: taken, or refused in one line."""

from __future__ import annotations

import math
from typing import Any

import pytest
from omegaconf import OmegaConf
from support import TESTS

from fedsim import LocalSGD
from fedsim.configuration.assemble import BASE_CLASSES
from fedsim.configuration.choices import choices, load_choice, preset
from fedsim.configuration.constructors import build
from fedsim.core.errors import ConfigError

HOSTILE: list[Any] = [
    "zzz", "a\tb\nc", "", None, -1, 0, 0.5, math.inf, math.nan, 1e308, -1e308, 10**400, 2**63, True, "3", "-0.5",
    [], [1, -2], [None], [[1]], {"a": 1},
]  # fmt: skip
CASES = [
    (group, name)
    for group in BASE_CLASSES
    for name, path in choices(group, TESTS).items()
    if name != "flower" and preset(path) is None  # flower needs an app
]


@pytest.mark.parametrize(("group", "name"), CASES)
def test_a_hostile_value_is_taken_or_refused_in_one_line(group: str, name: str) -> None:
    node: Any = OmegaConf.to_container(load_choice(group, choices(group, TESTS)[name]))
    for key in node.keys() - {"_target_"}:
        for value in HOSTILE:
            try:
                build({**node, key: value}, group, BASE_CLASSES[group], local=LocalSGD())
            except ConfigError as error:
                line = str(error)
                assert line.startswith(f"{group}."), (key, value, line)
                assert line.isprintable(), (key, value, line)
                assert "Error: " not in line, (key, value, line)  # what Python says instead of us
