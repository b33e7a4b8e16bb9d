"""Reads the yaml files that users write, in the encodings in which editors save them."""

from __future__ import annotations

import copy
import re
from functools import lru_cache
from pathlib import Path
from typing import Any

import yaml
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException
from typing_extensions import override

from fedsim.core.checks import parse_scalar
from fedsim.core.disk.decoding import as_utf8
from fedsim.core.disk.files import MAXIMUM_DEPTH, MAXIMUM_TEXT, open_plain
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.user_code.snapshot import read_source

SUFFIXES = (".yaml", ".yml")
"""The ends of the names of yaml files, the preferred one first."""

MAXIMUM_VALUES = 100_000
"""The largest number of values that the aliases (``*name``) of a file may stand for."""


_TAG = "tag:yaml.org,2002:"

_NUMBERS = {
    "int": r"[-+]?(0|[1-9][0-9_]*|0x[0-9a-fA-F_]+|0b[01_]+)$",
    "float": r"[-+]?(([0-9][0-9_]*\.[0-9_]*|\.[0-9][0-9_]*)([eE][-+]?[0-9]+)?|[0-9][0-9_]*[eE][-+]?[0-9]+"
    r"|\.(inf|Inf|INF|nan|NaN|NAN))$",
}
"""As on the command line, ``1e-3`` is a number, and ``012`` and ``1:10`` are texts. YAML 1.1 has it the other way."""


class SettingsLoader(yaml.SafeLoader):
    """Reads numbers as the command line does, and dates and keys such as ``no`` as texts. Rejects repeated keys."""

    yaml_implicit_resolvers = {  # noqa: RUF012  PyYAML's own attribute
        first: [each for each in resolvers if each[0].removeprefix(_TAG) not in (*_NUMBERS, "timestamp")]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    @override
    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag == f"{_TAG}merge":
                continue
            if key.value in seen:
                raise yaml.MarkedYAMLError(problem=f"found duplicate key {key.value}", problem_mark=key.start_mark)
            seen.add(key.value)
            if not _is_plain_number(key):
                key.tag = f"{_TAG}str"
        return node


def _is_plain_number(node: yaml.ScalarNode) -> bool:
    """Return whether a scalar is a number that is printed as it is written, unlike ``1.10`` and ``1e3``."""
    return node.tag.removeprefix(_TAG) in _NUMBERS and str(parse_scalar(node.value)) == node.value


for _name, _pattern in _NUMBERS.items():
    SettingsLoader.add_implicit_resolver(_TAG + _name, re.compile(_pattern), list("-+.0123456789"))


def decode(content: bytes) -> str:
    """Return the text of a yaml file, or raise a ValueError if it has none."""
    text = as_utf8(content)[0].decode()
    return text.replace("\r\n", "\n").replace("\r", "\n")


def yaml_source(path: Path) -> str:
    """Return the text of a yaml file, as the running command has first read it.

    Raises:
        ConfigError: if the file cannot be read, or is larger than ``MAXIMUM_TEXT``.
    """
    try:
        content = read_source(path, _beginning_of).text
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read as yaml: {error.strerror}") from None
    if len(content) > MAXIMUM_TEXT:
        raise ConfigError(f"{path}: cannot be read as yaml: is larger than {MAXIMUM_TEXT:,} bytes")
    try:
        return decode(content)
    except ValueError as error:
        raise ConfigError(f"{path}: cannot be read as yaml: {error_text(error)}") from None


def _beginning_of(path: Path) -> bytes:
    with open_plain(path) as file:
        return file.read(MAXIMUM_TEXT + 1)


def read_settings(path: Path) -> dict[str, Any]:
    """Return the mapping in a yaml file as plain values. References such as ``${seed}`` stay text.

    Raises:
        ConfigError: if the file cannot be read; the message names the file and, if possible, the line.
    """
    text = yaml_source(path)
    try:
        values = _mapping_in(text)
    except (ValueError, yaml.YAMLError, OmegaConfBaseException) as error:
        mark = getattr(error, "problem_mark", None)  # errors of yaml have the position and a short description
        where = f"{path} line {mark.line + 1}" if mark else path
        what = getattr(error, "problem", None) or error_text(error)
        raise ConfigError(f"{where}: cannot be read as yaml: {what}") from None
    if values is None:
        raise ConfigError(f"{path}: must contain settings as key: value")
    return copy.deepcopy(values)


@lru_cache(maxsize=128)
def _mapping_in(text: str) -> dict[str, Any] | None:
    """Return the mapping in a text, if it has one. Cached: each configuration reads some thirty files of choices."""
    _check_size(text)
    values = yaml.load(text, SettingsLoader)
    if not isinstance(values, dict | None):
        return None
    checked: Any = OmegaConf.to_container(OmegaConf.create(values or {}))  # rejects what a configuration cannot hold
    return dict(checked)


def _check_size(text: str) -> None:
    """Raise a ValueError if a text is nested too deeply, or its aliases would not fit into memory when expanded."""
    values, aliased = 0, 0
    size_of: dict[str | None, int] = {}
    opened: list[tuple[str | None, int]] = []  # anchor of each open collection, and the number of values before it
    for event in yaml.parse(text, yaml.SafeLoader):
        if isinstance(event, yaml.CollectionStartEvent):
            opened.append((event.anchor, values))
            size_of[event.anchor] = MAXIMUM_VALUES + 1  # an alias within its own anchor has no end
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before = opened.pop()
            size_of[anchor] = values - before
        size = size_of.get(event.anchor, 1) if isinstance(event, yaml.AliasEvent) else 1
        values, aliased = values + size, aliased + size - 1
        if len(opened) > MAXIMUM_DEPTH:
            raise ValueError(f"is nested more than {MAXIMUM_DEPTH} levels deep")
        if aliased >= MAXIMUM_VALUES:
            raise ValueError(f"its aliases stand for more than {MAXIMUM_VALUES:,} values")
