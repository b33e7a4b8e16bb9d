"""Converts the values of settings from Python or YAML to Hydra's grammar."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from typing import Any

from fedsim.core.checks import parse_scalar
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import quoted
from fedsim.core.settings.descriptions import ordinary

_WITH_GRAPHS = "networkx", "fedsim.devices.graphs"
"""Modules with a class ``Graph``. They are slow to import, and already loaded if there is such an object."""


def plain(value: Any) -> Any:
    """Return a value with the types of YAML only. Texts such as ``1e-3``, as PyYAML reads them, become numbers."""
    if isinstance(value, Mapping):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(each) for each in value]
    if type(value) is str:
        return parse_scalar(value) if re.fullmatch(r"[+-]?[\d.]+[eE][+-]?\d+", value) else value
    if isinstance(value, tuple(getattr(sys.modules.get(each), "Graph", ()) for each in _WITH_GRAPHS)):
        raise ConfigError(
            "topology: a NetworkX graph is no setting; save it with networkx.write_gml(graph, 'graph.gml'), and set "
            "topology=file topology.path=graph.gml, or choose a generated graph, such as topology=erdos_renyi"
        )
    if isinstance(value := ordinary(value), list):
        return plain(value)
    if value is None or isinstance(value, (int, float, str)):
        return value
    if type(value).__module__ == "datetime":
        return str(value)
    name = text if len(text := repr(value)) <= 100 else type(value).__name__
    raise ConfigError(
        f"{name}: settings are names, numbers and lists, as on the command line, not objects; give the class of a "
        "part, and its arguments as settings"
    )


def value_text(value: Any) -> str:
    """Return a plain value in Hydra's grammar."""
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{key}:{value_text(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(value_text, value))}]"
    if isinstance(value, str):
        is_word = re.fullmatch(r"[a-z]\w*", value, re.ASCII) and value.lower() not in (
            "null",
            "true",
            "false",
            "inf",
            "nan",
        )
        return value if is_word else quoted(value)
    return "null" if value is None else str(value).lower()
