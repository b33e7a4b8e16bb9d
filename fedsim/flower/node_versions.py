"""Names the client and the version of a node that is too old for a run or a task.

The error of a node that rejects a run has neither. But a node of any release describes itself without building the run
if its client id lies outside of the offered range.
"""

from __future__ import annotations

from collections.abc import Callable

from flwr.app import Message
from packaging.version import InvalidVersion, Version

from fedsim.client import LocalSGD
from fedsim.client.numbers import changes_admm_penalty, unplanned
from fedsim.core import __version__
from fedsim.core.errors import SimulationError, warn_once
from fedsim.flower.messages import ClientOffer, MessageError, NodeDescription, content_of
from fedsim.flower.newer_settings import ADDED
from fedsim.runs.grouping.corrections import release_number
from fedsim.training import TaskInput

__all__: list[str] = []

_NO_CLIENT = 2**31


class NodeVersions:
    """Adds the version of an older node to its reason in ``rejected``, and any node's client to ``clients``.

    Both are by node id. ``send`` returns the id of its message.
    """

    def __init__(
        self, send: Callable[[int, ClientOffer], str], rejected: dict[int, str], clients: dict[int, int]
    ) -> None:
        self._send, self._rejected, self._clients = send, rejected, clients
        self.unanswered: dict[str, tuple[int, str, int]] = {}
        """The node, its error and the offered number of clients, by the id of each message without a reply."""
        self._reasons: dict[int, tuple[str, str]] = {}
        """The last error of each node, and the reason that is shown for it."""

    def reason(self, node: int, error: str) -> str:
        """Return the reason to show for a node's error. After a new error, request the node's version."""
        if node not in self._reasons or self._reasons[node][0] != error:
            self._reasons[node] = error, _needed_release(error) or error
            self._request(node, error, clients=0)
        return self._reasons[node][1]

    def collect(self, reply: Message) -> None:
        """Read the reply to a message in :attr:`unanswered`."""
        node, error, clients = self.unanswered.pop(reply.metadata.reply_to_message_id)
        if self._reasons[node] != (error, self._rejected.get(node)):  # the node has replied to a later offer
            return
        try:
            description = NodeDescription.unpack(content_of(reply), "description")
            version = Version(description.fedsim[:20])
        except (MessageError, InvalidVersion):
            if not clients:  # a node without the setting num-partitions rejects an empty range
                self._request(node, error, clients=1)
            return
        if description.client != _NO_CLIENT:
            self._clients.setdefault(node, description.client)
        if version < Version(__version__):
            site = "it" if description.client == _NO_CLIENT else f"client {description.client}"
            otherwise = f"reports: {error} (if the run uses something newer, upgrade this node to {__version__})"
            reason = f"{site} runs fedsim {version}, and {_needed_release(error) or otherwise}"
            self._reasons[node], self._rejected[node] = (error, reason), reason

    def _request(self, node: int, error: str, clients: int) -> None:
        if message_id := self._send(node, ClientOffer(_NO_CLIENT, clients)):
            self.unanswered[message_id] = node, error, clients


def check_release(task: TaskInput, rule: LocalSGD, release: str, ignores_numbers: bool) -> None:
    """Check that the release of a node trains a task correctly.

    Raises:
        SimulationError: if it would be wrong with the numbers that the strategy has changed in the rule.
    """
    lowers_steps_first = rule.trains_at_dispatch and not rule.redefines(LocalSGD, "one_step", "direction")
    if lowers_steps_first and release_number(release) < (0, 8):
        warn_once(
            f"client {task.client} runs fedsim {release}, which may make all steps although {type(rule).__name__} "
            "lowers ctx.steps; upgrade this node"
        )
    changed = unplanned(task.numbers)
    if not changed:
        return
    if ignores_numbers:
        name, value = changed[0]
        fault = "train with the first value"
    elif changes_admm_penalty(rule, changed) and release_number(release) < (0, 8):
        name, value = "penalty", dict(changed)["penalty"]
        fault = "send wrong updates after a change of rho"
    else:
        return
    raise SimulationError(
        f"local.{name}={value}: the strategy has changed it, but client {task.client} runs fedsim {release}, which "
        f"would {fault}; upgrade this node"
    )


def _needed_release(error: str) -> str:
    """Return which release a node needs, if its error is about a setting that it does not have; otherwise empty."""
    setting, is_unknown, _ = error.partition(": unknown key")
    if is_unknown and (added := ADDED.get(setting.partition("=")[0])):
        return f"{setting} needs fedsim {added.release} or later; upgrade this node, or leave out the setting"
    return ""
