"""Finds the numbers that leave a client without passing ``privacy=gaussian``, the codec and the attack.

These three act on the uploads of tasks, and the codec also on gossip steps. Each other way is checked when it is used,
so a strategy only declares why one is harmless. Edge servers are no clients. ``privacy=examples`` and attacks on
data act in the training, and cannot be bypassed in these ways.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Self, cast

from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.core.records.gaps import BYPASSED, MESSAGES, UNSENT
from fedsim.core.user_code.shortcuts import ending_override
from fedsim.federation import SERVER
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.network.messages import Transfer
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.strategy import Strategy

READ = {"losses": "the losses that the server reads", "state": "the clients' state that the server reads"}

FURTHER_UPLOADS = "the further uploads"

OWN_START = "the start models of clients after tasks with transfer=False"

_DP_SGD = "take privacy=examples, which adds noise in the local training"
_DECLARE = "if the model does not use their tensors, set no_transfer_reason in the strategy's class"

GAPS = {
    MESSAGES: f"fed.send and fed.exchange add no noise; send the numbers in the upload of a task, or {_DP_SGD}",
    READ["losses"]: "they get no noise; send them in the upload of a task",
    READ["state"]: "it gets no noise; send it in the upload of a task, or keep it out of the global model",
    FURTHER_UPLOADS: "the server's noise is counted for one mean in each step; set privacy.noise_by=client",
}
"""What stops a private run unless its strategy has a ``no_noise_reason``, with the cause and the remedy."""


class Bypasses(Account):
    """Stops a run whose results would miss the noise, the codec or the attack, and warns of messages that do."""

    key = "bypasses"
    may_be_new = True

    def __init__(self) -> None:
        self.without_noise: set[int] = set()
        """The clients that have ended a task with ``transfer=False``."""
        self.not_covered: list[str] = []
        """The keys of ``GAPS`` that the run has found, and for which the strategy states a reason."""
        self.missed: list[str] = []
        """The entry ``BYPASSED`` of the summary."""
        self.evaluates_state = False
        """Whether the clients' state was read for the last evaluation."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        channel = sim.channel
        if _hides_clients(sim) or channel.compression.active or (channel.attackers and channel.attack.changes_updates):
            return cls()
        return None

    @override
    def on_local_result(self, sim: AccountedRun, task: LiveTask) -> None:
        if sim.channel.accountant is not None:
            self.without_noise.add(task.client)

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        if not self.without_noise or _declares(sim.strategy, "no_transfer_reason"):
            return
        uploading = (task for task in tasks if task.arguments.transfer and task.start_model is not None)
        if any(task.client in self.without_noise for task in uploading):
            raise ConfigError(f"privacy=gaussian: has no effect on {OWN_START}; {_DP_SGD}; {_DECLARE}")

    @override
    def on_transfer_start(self, sim: AccountedRun, transfer: Transfer) -> None:
        channel = sim.channel
        clients = transfer.src[transfer.src >= 0].tolist()
        if transfer.tensors and (exposed := self.without_noise.intersection(clients)):
            raise ConfigError(without_noise_text(sim.strategy, min(exposed)))
        if clients:  # also without tensors, because a tag may be any value
            self._note_gap(sim, MESSAGES)
        if not any(x.numel() > 1 or x.shape == (sim.layout.size,) for x in (transfer.tensors or {}).values()):
            return  # single numbers, such as a loss, are not changed in an upload either
        if channel.attack.changes_updates and not channel.attackers.isdisjoint(clients):
            self._note_missed(sim, "attack", "the messages of attackers, which stay honest; take an attack on data")
        if transfer.gossip:
            return
        is_download = transfer.src[0] == SERVER or transfer.dst[0] >= 0
        if (clients and channel.compresses_updates) or (is_download and channel.compresses_models):
            remedy = "use the transfers of tasks, or fed.exchange"
            self._note_missed(sim, "compression", f"the messages of fed.send, which are sent in full; {remedy}")

    @override
    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        if task.arguments.transfer or outcome != "applied" or _declares(sim.strategy, "no_transfer_reason"):
            return
        channel = sim.channel
        if channel.clients_add_noise:  # a server adds its noise to these results, too
            setting = "privacy=gaussian"
        elif channel.attack.changes_updates and task.client in channel.attackers:
            setting = f"attack={type(channel.attack).__name__}"
        elif channel.compression.active and not sim.strategy.redefines(Strategy, "on_exchange"):
            setting = f"compression={type(channel.compression).__name__}"
        else:
            return
        raise ConfigError(
            f"{setting}: has no effect on {UNSENT}, which {type(sim.strategy).__name__} publishes; dispatch with "
            f"transfer=True; {_DECLARE}"
        )

    @override
    def on_direct_read(self, sim: AccountedRun, what: str) -> None:
        if sim.queue.is_in_instant:  # evaluations and observers run between the instants
            self._note_gap(sim, READ[what])
        elif what == "state":
            self.evaluates_state = True

    @override
    def on_instant_end(self, sim: AccountedRun) -> None:
        if self.evaluates_state:
            self._check_saved_view(sim)

    @override
    def on_run_end(self, sim: AccountedRun) -> None:
        if sim.stopped and self.evaluates_state:
            self._check_saved_view(sim)
        channel = sim.channel
        has_sent = channel.peer_copies is not None or any(sim.bytes_moved())
        if sim.stopped and sim.version and channel.compression.active and not has_sent:
            self._note_missed(sim, "compression", "a run that sends nothing; call fed.exchange, or leave it out")

    @override
    def summary(self, sim: AccountedRun) -> Mapping[str, Any]:
        return {BYPASSED: list(self.missed)} if self.missed else {}

    def _check_saved_view(self, sim: AccountedRun) -> None:
        """The view ``global`` is more than an evaluation: the run saves it as its model."""
        is_own = _hides_clients(sim) and cast(Simulation, sim).evaluation.global_model() is not sim.saved_model
        self.evaluates_state = False
        if is_own:
            self._note_gap(sim, READ["state"])

    def _note_gap(self, sim: AccountedRun, name: str) -> None:
        if not _hides_clients(sim):
            return
        require_reason(sim.strategy, name)
        if name not in self.not_covered:
            self.not_covered.append(name)
            sim.announce(f"privacy: epsilon does not cover {name}: {sim.strategy.no_noise_reason}", name)

    def _note_missed(self, sim: AccountedRun, setting: str, what: str) -> None:
        kind = f"{setting} that is bypassed"
        if sim.warnings[kind]:
            return
        text = f"{setting}={type(getattr(sim.channel, setting)).__name__}: has no effect on {what}"
        self.missed.append(text)
        sim.announce(text, kind)


def bypasses_of(sim: AccountedRun) -> Bypasses:
    """Return the account of a run; an empty one if it has none."""
    return next((each for each in sim.accounts.all if isinstance(each, Bypasses)), Bypasses())


def without_noise_text(strategy: Strategy, client: int) -> str:
    """Return the message that stops a run."""
    return (
        f"privacy=gaussian: client {client} of {type(strategy).__name__} sends tensors after a task with "
        f"transfer=False, whose result got no noise, so no epsilon holds; {_DP_SGD}, or leave privacy out"
    )


def require_reason(strategy: Strategy, gap: str) -> None:
    """Raise a :class:`ConfigError` for a key of ``GAPS``, unless the strategy states why it does no harm."""
    if not _declares(strategy, "no_noise_reason"):
        raise ConfigError(
            f"privacy: no epsilon holds for {type(strategy).__name__}, because of {gap}: {GAPS[gap]}; if the model "
            "does not depend on them, set no_noise_reason in the strategy's class"
        )


def _declares(strategy: Strategy, reason: str) -> bool:
    """Return whether the attribute ``reason`` is set, and no subclass reads the replies in another way."""
    if getattr(strategy, reason) is None:
        return False
    return ending_override(strategy, strategy.methods_with_replies, reason, covers_bases=True) is None


def _hides_clients(sim: AccountedRun) -> bool:
    return sim.channel.accountant is not None or sim.strategy.adds_noise
