"""Reads the yaml files that users write, in the encodings in which editors save them."""

from __future__ import annotations

import codecs
import copy
import re
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.files import MAXIMUM_DEPTH, MAXIMUM_TEXT, open_plain
from fedsim.core.snapshot import read_source

SUFFIXES = (".yaml", ".yml")
"""The ends of the names of yaml files, the preferred one first."""

MAXIMUM_VALUES = 100_000
"""The largest number of values that the aliases (``*name``) of a file may stand for."""

MAXIMUM_WARNINGS = 10
"""The largest number of misread values that are named for one file."""

_OTHER_BASE = re.compile(r"[-+]?(0[0_]*[1-7]_*[0-7][0-7_]*|[1-9][\d_]*(:[0-5]?\d)+|\d[\d_]*(:[0-5]?\d)+\.[\d_]*)", re.A)
"""Numbers in base 8 or 60. Those from 00 to 07 have the same value in base 10."""


def decode(content: bytes) -> str:
    """Return the text of a yaml file: UTF-16 after its byte-order mark, else UTF-8, or if that fails, cp1252."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = content.decode("utf-16", errors="replace")
    else:
        try:
            text = content.decode("utf-8-sig")
        except UnicodeDecodeError:
            text = content.decode("cp1252", errors="replace")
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
    return decode(content)


def _beginning_of(path: Path) -> bytes:
    with open_plain(path) as file:
        return file.read(MAXIMUM_TEXT + 1)


def read_settings(path: Path, is_used: bool = True) -> dict[str, Any]:
    """Return the mapping in a yaml file as plain values. References such as ``${seed}`` stay text.

    Values that were probably meant as texts get a warning if the file ``is_used``, and not only searched.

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
    if is_used:
        for line in _misread(text)[:MAXIMUM_WARNINGS]:
            warn_once(f"{path} {line}; to keep it as text, put it in quotes")
    return copy.deepcopy(values)


@lru_cache(maxsize=128)
def _misread(text: str) -> list[str]:
    """Return a line for each number that YAML 1.1 reads in base 8 or 60, and each key such as ``no``."""
    lines = []
    for before, token in pairwise(yaml.scan(text, yaml.SafeLoader)):
        if not isinstance(token, yaml.ScalarToken) or not token.plain or isinstance(before, yaml.TagToken):
            continue
        where, written = f"line {token.start_mark.line + 1}: yaml reads", token.value
        if _OTHER_BASE.fullmatch(written):
            lines.append(f"{where} {written} as the number {yaml.safe_load(written)}")
        elif isinstance(before, yaml.KeyToken) and re.fullmatch("yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF", written):
            lines.append(f"{where} the key {written} as {str(yaml.safe_load(written)).lower()}")
    return lines


@lru_cache(maxsize=128)
def _mapping_in(text: str) -> dict[str, Any] | None:
    """Return the mapping in a text, if it has one. Cached: each configuration reads some thirty files of choices."""
    _check_size(text)
    if not isinstance(yaml.compose(text, yaml.SafeLoader), yaml.MappingNode | None):
        return None
    # Unlike PyYAML, OmegaConf reads 1e-3 as a number and rejects a repeated key.
    values: Any = OmegaConf.to_container(OmegaConf.create(text))
    return dict(values)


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
