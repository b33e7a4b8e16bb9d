"""Compares the user's source files at a node with those of the server."""

from __future__ import annotations

import hashlib
import logging
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from fedsim.flower.messages import CODE
from fedsim.runs.parts import named_code
from fedsim.runs.provenance.code.imported_files import loaded_files

logger = logging.getLogger("fedsim")


def code_hashes(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the hash of each loaded module that a configuration names, and of the user's files that these import."""
    files: dict[str, Path] = {}
    for _, name in named_code(config):
        while name and name not in sys.modules:
            name = name.rpartition(".")[0]
        files |= loaded_files(name)
    # Git may change the ends of lines on another system.
    return {name: hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest() for name, path in files.items()}


def warn_of_other_code(own: Mapping[str, str], client: int, content: RecordDict) -> None:
    """Name the files whose hashes in a node's description are not ``own``. A node does not load all of the server's."""
    of_node = content.config_records.get(CODE, ConfigRecord())
    if names := sorted(name for name, digest in own.items() if of_node.get(name, digest) != digest):
        logger.warning(
            "client %d has another version of %s than the server, and trains with it; give its node the server's code",
            client, ", ".join(names),
        )  # fmt: skip
