"""Upgrades what a stopped deployment has stored: the record of its start, and the server's part of its checkpoints.

The states that nodes keep on their disks have had one format so far.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.core import FORMAT
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import override
from fedsim.formats.upgrade import format_of, upgrade_settings


def upgrade_run_config(run_config: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return the stored run configuration of the deployment in ``path``, as ``fedsim deploy`` writes it today.

    The signature covers the stored text, so check it first.

    Raises:
        ConfigError: if the deployment is too old or too new to go on.
    """
    values = {"format": 2, **json.loads(run_config["fedsim"])}
    stored = format_of(values, path)
    if stored == 2:
        _from_2(values, path)
    values |= {"format": FORMAT, "config": upgrade_settings(values["config"], stored)}
    return {**run_config, "fedsim": json.dumps(values)}


def _from_2(values: dict[str, Any], path: Path) -> None:
    """Put back the settings that were kept from older nodes, under ``server`` and by release under ``since``."""
    if "server" not in values:  # its checkpoints lack the sites' records, and its nodes may have held no examples out
        raise ConfigError(
            f"{path}: was deployed before fedsim 0.7.0, and cannot be resumed; start another deployment from its "
            f"model: {override('initial', path / 'model.safetensors')}"
        )
    values["deployment"] |= values.pop("server")
    if "tls" in values.get("launch", ()):  # --local, which gets a new federation at each start
        values["launch"]["tls"] = True
    for settings in values.pop("since").values():
        for key, value in settings.items():
            group, _, name = key.rpartition(".")
            if group:
                values["config"][group][name] = value
            else:
                values["config"][name] = value


def upgrade_server_state(state: dict[str, Any]) -> None:
    """Change the state in a checkpoint to today's, if it is that of a deployment."""
    if "attendance" not in state:
        return
    for node in state["pool"]["clients"]:
        for name in ("older_release", "release", "ignores_numbers"):  # up to format 2
            node.pop(name, None)
    best = state["evaluation"]["best"]
    if "sites" in best:  # up to format 2
        lacking, compared, known, _, since = best.pop("sites")
        best["comparison"] = lacking, compared, known, since
