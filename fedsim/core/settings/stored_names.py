"""The names under which runs and checkpoints store classes and functions.

A class has its documented name, so that moving its file changes no stored run. Any other class has the path of its
module; if that changes, it needs a row in :mod:`fedsim.formats.renamed`.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from functools import cache
from importlib import resources
from typing import Any

from fedsim.core.user_code.introspection import is_fedsim

_WITHOUT_A_CHOICE = {
    "fedsim.aggregation": "StalenessWeight",
    "fedsim.client": "Context StepTerms TensorSpec",
    "fedsim.communication": "Channel Compressed",
    "fedsim.data.partitions": "DisjointSpread LabelTable Partition SampledSpread Spread",
    "fedsim.devices": "System",
    "fedsim.devices.availability": "Availability Slotted Switching",
    "fedsim.local_rules": "Ascent Pacing PersonalModel",
    "fedsim.optimizers": "LayerInputs UpdateNorms",
    "fedsim.pool": "Pool",
    "fedsim.problems": "LabelledProblem Problem",
    "fedsim.problems.convex": "LinearProblem",
    "fedsim.simulation": "ClientStates RunState Stop",
    "fedsim.strategy": "Asynchronous Peers Strategy Synchronous",
    "fedsim.training": "Measurements TaskInput TaskResult",
}
"""The classes that are stored under the name of their package, besides those that a file in ``conf/`` names."""


@cache
def _documented_modules() -> dict[str, list[str]]:
    """Return the documented modules of fedsim's classes, by the name of the class."""
    modules = defaultdict(list)
    for package, names in _WITHOUT_A_CHOICE.items():
        for name in names.split():
            modules[name].append(package)
    for group in resources.files("fedsim.conf").iterdir():
        if not group.is_dir():
            continue
        text = "\n".join(file.read_text() for file in group.iterdir() if file.name.endswith(".yaml"))
        for module, name in re.findall(r"^_target_: (\S+)\.(\w+)", text, re.M):
            modules[name].append(module)
    return dict(modules)


def stored_module(value: Any) -> str:
    """Return the module in the stored name of a class or function."""
    defining = str(value.__module__)
    if not is_fedsim(defining):
        return defining
    name = value.__qualname__.partition(".")[0]
    for module in _documented_modules().get(name, ()):
        if f"{defining}.".startswith(f"{module}."):
            return module
    return defining


def stored_name(value: Any, separator: str = ".") -> str:
    """Return the stored name of a class or function, with ``separator`` after the module."""
    return f"{stored_module(value)}{separator}{value.__qualname__}"


def find_stored(module: str, name: str) -> Any:
    """Return what is stored under a name; None if its module is not loaded. No code outside fedsim runs.

    Args:
        module: the module of the stored name.
        name: the rest of it, with dots for a class within a class.
    """
    first, *inner = name.split(".")
    loaded = sys.modules.get(module)
    if is_fedsim(module):
        found = getattr(loaded, first, None)  # some packages import their names on first use
    else:
        found = getattr(loaded, "__dict__", {}).get(first)  # `getattr` would call the `__getattr__` of the module
    for each in inner:
        found = getattr(found, "__dict__", {}).get(each)
    return found
