"""Adds a run to the folder of a federation, whose keys, superlink and nodes stay as they are.

The runs are ``run-2``, ``run-3`` and so on, with the same host, port and number of clients. Each states the size of its
largest update, and the superlink accepts that much, also above its ``--largest-reply``. A folder that was not written
from the current folder needs ``--trust``.
"""

from __future__ import annotations

import itertools
import json
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.flower.launch.commands import SERVER_COMMANDS, read_server_commands, run_instructions
from fedsim.flower.programs import proxies
from fedsim.runs.trust import has_signed_settings


def read_federation(folder: Path, given: Mapping[str, Any], trust: bool) -> dict[str, Any]:
    """Return the ``host``, ``port``, ``tls`` and ``clients`` of a federation.

    Args:
        folder: the folder that ``fedsim deploy`` has written.
        given: the flags of the command by these names; None for those that it lacks.
        trust: accept a folder that this user has not written. It says where the app goes, and names programs.

    Raises:
        ConfigError: if the folder is damaged or not trusted, or if a flag has another value.
    """
    words = read_server_commands(folder, folder)[0].words
    record = json.loads((folder / SERVER_COMMANDS).read_text())
    if not (trust or has_signed_settings({key: record[key] for key in ("superlink", "run")}, record)):
        raise ConfigError(
            f"--folder={folder}: was written by another user or from another folder; give a new one, or "
            "if you trust it, add --trust"
        )
    found = {key: record.get(key) for key in ("host", "clients")}
    found |= {"port": dict(itertools.pairwise(words)).get("--port"), "tls": "--insecure" not in words}
    if given["tls"] and not found["tls"]:
        raise ConfigError(f"--folder={folder}: this federation has no TLS and no keys; give a new one, or add --no-tls")
    for key, value in given.items():
        if None not in (value, found[key]) and str(value) != str(found[key]):
            flag, has = ("--no-tls", "TLS") if key == "tls" else (f"--{key}={value}", found[key])
            raise ConfigError(f"{flag}: the federation in {folder} has {has}; for another one, give a new --folder")
    return found


def next_run_folder(folder: Path) -> Path:
    """Return a free path for the app and the configuration of a further run."""
    return next(path for number in itertools.count(2) if not os.path.lexists(path := folder / f"run-{number}"))


def further_instructions(folder: Path, files: Path, out: Path) -> str:
    """Return the commands that start the run in ``files``, as text to paste into a shell."""
    superlink, run = read_server_commands(folder, files / "run.toml", files / "app")
    lines = [f"# A further run of the federation in {folder}. Its superlink and supernodes keep running."]
    lines += [shlex.join(["cd", str(Path.cwd())]), run.export(), proxies.EXPORT]
    lines += [f"# If the superlink has ended, first start it again: {superlink.in_shell()} &"]
    return "\n".join([*lines, *run_instructions(run, out)])
