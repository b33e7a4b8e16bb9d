"""Compares the user's source files at a node with those of the server."""

from __future__ import annotations

import functools
import hashlib
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from fedsim.flower.messages import CODE, CONFIG_KEY, LISTED, NAMED_CODE, DeploymentConfig, MessageError
from fedsim.runs.parts import named_code
from fedsim.runs.provenance.code.imported_files import file_named, loaded_files


def code_hashes(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the hash of each loaded module that a configuration names, and of the user's files that these import."""
    files: dict[str, Path] = {}
    for _, name in named_code(config):
        while name and name not in sys.modules:
            name = name.rpartition(".")[0]
        files |= loaded_files(name)
    for name, beside_importer in files.items():  # a machine's own copy comes first
        loaded = getattr(sys.modules.get(_module_of(name)), "__file__", None)
        files[name] = Path(loaded or file_named(name) or beside_importer)
    # Git may change the ends of lines on another system.
    return {name: hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest() for name, path in files.items()}


@functools.lru_cache
def first_hashes(node: int, settings: str) -> dict[str, str]:
    """Return :func:`code_hashes` as at a node's first call, because its modules stay loaded if their files change."""
    return code_hashes(DeploymentConfig.parse({CONFIG_KEY: settings}).config)


def check_code(own: Mapping[str, str], run: DeploymentConfig, content: RecordDict) -> None:
    """Reject a node whose description has other hashes than ``own``. A node does not load all of the server's files."""
    of_node = content.config_records.get(CODE, ConfigRecord())
    names = sorted(name for name, digest in own.items() if of_node.get(name, digest) != digest)
    if wrong := [name for name in names if not _may_differ(name, run)]:
        raise MessageError(
            f"it has another version of {', '.join(wrong)} than the server; remove or replace the site's copy, and "
            "restart its supernode"
        )


def _may_differ(name: str, run: DeploymentConfig) -> bool:
    """Return whether a file is the loader or is kept out of the app, unless the settings name it."""
    module = _module_of(name)
    if any(dotted.startswith(f"{module}.") for _, dotted in named_code(run.config)):
        return False
    is_sent = not {name, f"{NAMED_CODE}/{name}"}.isdisjoint(run.launch.get(LISTED, [name]))
    return module == run.loader.partition(":")[0] or not is_sent


def _module_of(name: str) -> str:
    return name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
