"""Makes sure that a node has the server's version of fedsim. Both sides check it."""

from __future__ import annotations

from flwr.app import ConfigRecord, RecordDict

from fedsim.core import __version__
from fedsim.core.errors import one_line
from fedsim.flower.messages import SERVER, MessageError


def check_server_version(content: RecordDict) -> None:
    """At a node, reject a message of a server with another version, whose settings may have other meanings."""
    version = str(content.config_records.get(SERVER, ConfigRecord()).get("value", "unknown"))
    if version != __version__:
        raise MessageError(version_conflict(node=__version__, server=version))


def version_conflict(node: str, server: str) -> str:
    """Return the reason for rejecting a node, given the two versions."""
    return one_line(f"it runs fedsim {node[:20]}, and the server {server[:20]}; install the same version on both")
