"""Entries of a manifest that reports need to group and name runs, and that they cannot tell from the settings."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

from fedsim.runs.added_settings import argument_defaults
from fedsim.runs.parts import PARTS, find
from fedsim.runs.python_models import LAYERS, has_own_module
from fedsim.simulation.engine import Simulation


def traits_of(sim: Simulation, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``unused``, the settings and groups without effect, and for a module from Python a hash of its layers."""
    owners = [
        sim.system,
        *(each for name in PARTS if PARTS[name].owner in (None, "channel") for each in find(sim, name)),
    ]
    unused = {key for each in owners if hasattr(each, "unused_settings") for key in each.unused_settings()}
    for name, place in PARTS.items():
        # A configuration of the command line has all groups, also those that the constructor of their owner lacks.
        if name in config and place.owner in PARTS and "stop" not in config:
            accepted = any(name in argument_defaults(type(owner)) for owner in find(sim, place.owner))
            if not accepted or place.owner in unused:
                unused.add(name)
    traits: dict[str, Any] = {"unused": sorted(unused)}
    if has_own_module(config) and (module := sim.problem.loaded_module(sim.problem.initial())) is not None:
        layers = re.sub(r"0x[0-9a-f]+", "", repr(module))  # addresses differ between processes
        traits[LAYERS] = hashlib.sha256(layers.encode(errors="replace")).hexdigest()
    return traits
