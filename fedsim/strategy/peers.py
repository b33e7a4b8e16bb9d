"""Strategies without a server: peers train their own models and average them with their neighbours."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation import only_uniform
from fedsim.client import LocalSGD
from fedsim.core.checks import check_bool, check_choice
from fedsim.core.errors import ConfigError, SimulationError, warn_once
from fedsim.core.tensors.device_copies import moved
from fedsim.core.user_code.shortcuts import Override, ending_override
from fedsim.federation import Federation, Reply
from fedsim.strategy.base import Strategy
from fedsim.topology import Ring, Topology

METHODS_IN_ROUND = frozenset({
    "schedule", "train", "message", "mix", "mix_again", "exchange", "complete", "on_reply", "on_lost", "on_exchange",
    "on_message", "on_timer", "on_online", "rounds", "metrics", "views", "own_models", "awaits_tasks_or_gossip",
})  # fmt: skip
"""The methods that are called during a round, in which users' code could read, keep or change the models."""

MAXIMUM_RESTARTS = 1000
"""A round in which so many calls of ``mix`` have started a gossip step is taken to be endless."""

_DUTY_OF_MIX = "mix must start a gossip step, as super().mix(fed, models) does, or call complete and then train"


class Peers(Strategy):
    """Clients without a server.

    Each client has a model. In each round, every client trains its model. Then a gossip step replaces each model by a
    weighted mean of this model and those of the neighbours. If a client is offline, its model does not change, and each
    neighbour gives the weight of the missing model to its own. The model of the run is the mean of all clients' models.

    To save memory, gossip steps may overwrite the trained models if these have at least 4 MiB. They never do if a
    subclass overrides a method that is called during a round, so it may keep or change all tensors that it gets.

    Args:
        local: the local rule: what clients compute when they train.
        topology: the graph of neighbours, also as a NetworkX graph or a matrix; a ring by default.
        weighting: must be ``"uniform"``, because gossip steps lead to the plain mean of all models. The setting exists
            so that other values are rejected with this reason.
        keep_variance: scale the weight matrices after each gossip step to the mean variance of those that were mixed.
        own_start: shuffle the numbers in each tensor of the initial model for each peer, so that all start differently.
        mix_online_only: compute gossip steps only for the peers that are online, which is faster and rounds
            differently. With a large model, ``models`` then changes in place at the end of a round.
        eval_peers: when each peer's own model is evaluated: ``always``, together with the mean model, or at the
            ``end`` of the run.

    Attributes:
        models: the clients' models, ``[clients, d]``.
        replies: the updates of this round. They lack the tensor ``model`` if gossip steps may overwrite it.
        in_round: True from the start of the local training until the end of the last gossip step.
        mixing: holds the round until :meth:`on_exchange`. :meth:`exchange` sets it, and so does a subclass that waits
            for a timer or a message. The gossip steps of :meth:`mix` hold the round in any case.
        gossip_steps: number of calls of :meth:`mix` so far.
        finished: number of completed rounds.
    """

    all_clients_participate = True
    has_server = False
    no_server_reason = "has no server"
    _trained_peer_models: Tensor | None = None
    """``models`` with the updates that have arrived; None if the replies have these, and during the gossip steps."""
    _online_peers: NDArray[np.int64] | None = None
    """The peers that have taken part in this round, if the trained and the mixed models have only their rows."""
    _mixed_after: tuple[int, int] | None = None
    """The numbers of rounds and of updates at the last call of :meth:`mix`."""
    _round_starts = 0
    """How many calls of :meth:`mix` with these numbers have started a gossip step, a message or a timer."""
    _gossip_ended_at = 0.0
    """The last time at which :meth:`on_exchange` has ended a round."""
    mix_online_only, eval_peers = False, "always"

    def __init__(
        self,
        local: LocalSGD | None = None,
        topology: Topology | None = None,
        weighting: str = "uniform",
        keep_variance: bool = False,
        own_start: bool = False,
        mix_online_only: bool = False,
        eval_peers: str = "always",
    ) -> None:
        super().__init__((local if local is not None else LocalSGD()).replace(uploads="model"))
        self.weighting = only_uniform(weighting, "peers agree on the plain mean of their models")
        from fedsim.devices.graphs import as_topology

        self.topology: Topology = Ring() if topology is None else as_topology(topology, self.mixing_columns_sum_to_one)
        self.keep_variance = check_bool("keep_variance", keep_variance)
        self.own_start = check_bool("own_start", own_start)
        self.mix_online_only = check_bool("mix_online_only", mix_online_only)
        self.eval_peers = check_choice("eval_peers", eval_peers, ("always", "end"))
        self.models: Tensor
        self.replies: list[Reply] = []
        self.in_round = self.mixing = False
        self.gossip_steps = self.finished = 0

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        self.topology.check(clients)
        name = type(self).__name__
        if self.mixing_columns_sum_to_one:
            if self.keep_variance:
                raise ConfigError(f"strategy.keep_variance=true: must be false, the gossip of {name} forms no means")
        elif getattr(self.topology, "_has_directed_edges", False):
            raise ConfigError(
                f"topology.directed=true: must be false with {name}; a method for directed graphs, such as push-sum, "
                "sets mixing_columns_sum_to_one = True in its class"
            )

    @override
    def unused_settings(self) -> dict[str, str]:
        return {
            **super().unused_settings(),
            "selection": "because all peers take part in every round",
            "local.keep_model": "because each peer keeps its model",
            "compression.direction": "because there is no down and up between peers",
            "compression.feedback": "because gossip steps correct compression errors themselves",
        }

    def require_fixed_graph(self, because: str) -> None:
        """Reject settings that give peers new neighbours during the run.

        Args:
            because: the reason, as the end of the message "topology=Random: must be a fixed graph, ...".

        Raises:
            ConfigError: naming the setting, and the reason.
        """
        if self.topology.changes:
            raise ConfigError(f"topology={type(self.topology).__name__}: must be a fixed graph, {because}")

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if self.keep_variance and all(len(shape) < 2 for shape in fed.layout.shapes):
            raise ConfigError("strategy.keep_variance=true: has no effect, the model has no weight matrices")
        tensors = fed.layout.split(fed.model).values()
        if self.own_start and not any(len(x) and bool((x != x.flatten()[0]).any()) for x in tensors):
            raise ConfigError("strategy.own_start=true: has no effect, the initial model has no random numbers")

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        """Return 2 for DFedAvg, 3 if gossip in place would round differently, and 4 for most subclasses."""
        if not _avoids_copies(self, fed):
            return 4  # its model, the trained one, the reply, and the result of a gossip step
        in_round = 1 if fed._exchanges_in_place() else 2  # the reply is the trained model, and the result may be
        shares = fed.online_share if _copies_only_online_peers(self, fed) else None
        return 1 + in_round * (1 if shares is None else float(shares.mean()))

    @override
    def start(self, fed: Federation) -> None:
        self.models = fed.model.repeat(fed.clients, 1)
        if self.own_start:
            for peer, model in enumerate(self.models):
                for i, tensor in enumerate(fed.layout.split(model).values()):
                    order = torch.from_numpy(fed.rng("own start", peer, i).permutation(tensor.numel()))
                    tensor.copy_(tensor.flatten()[order].view_as(tensor))

    @override
    def rounds(self, fed: Federation) -> int:
        return self.finished

    @override
    def schedule(self, fed: Federation) -> None:
        if fed.in_flight or self.mixing:
            return
        if not self.in_round:
            self.train(fed)
        elif self._mixed_after != (self.finished, fed.updates):  # the training has just ended
            self._mixed_after = self.finished, fed.updates
            self._round_starts = 0
            _mix_trained(self, fed)
        elif not self.awaits_tasks_or_gossip(fed):  # `mix` may have put off its step, say until more peers are online
            _mix_trained(self, fed)

    def awaits_tasks_or_gossip(self, fed: Federation) -> bool:
        """Return whether a task or a gossip step is under way, or ``mixing`` holds the round."""
        return bool(fed.in_flight or self.mixing or fed.exchanges_in_flight)

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self.replies.append(reply)
        if self._trained_peer_models is not None:
            row = reply.client if self._online_peers is None else int(self._online_peers.searchsorted(reply.client))
            self._trained_peer_models[row] = reply.payload.pop("model")

    @override
    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """End the gossip step and the round. An override calls this method once in a round, after the last step."""
        began = fed._step_began
        if began is not None and began < self._gossip_ended_at and not self.redefines(Peers, "schedule"):
            raise SimulationError(
                f"{type(self).__name__}: two gossip steps have each ended the same round; send both vectors in one "
                "step, as in super().mix(fed, (x, y)), or override on_exchange and call super().on_exchange only if "
                "fed.exchanges_in_flight is 0"
            )
        self._gossip_ended_at = fed.now
        self.mixing = False
        self.complete(fed, vectors)

    def train(self, fed: Federation) -> None:
        """Give every available client the task to train its model. No model is sent."""
        clients = fed.idle()
        self.in_round = len(clients) > 0
        if not self.in_round:
            return
        if not _avoids_copies(self, fed):
            fed.dispatch(clients, start=self.models[clients], transfer=False)
            return
        fed._dispatch_without_copy(clients, self.models)
        if _copies_only_online_peers(self, fed) and not fed.online.all():
            self._online_peers = np.flatnonzero(fed.online)
            self._trained_peer_models = self.models.index_select(0, _rows(self._online_peers, self.models))
        elif not self.redefines(Peers, "schedule"):  # another schedule reads the replies
            self._trained_peer_models = self.models.clone()

    def mix(self, fed: Federation, models: Any) -> None:
        """Start a gossip step with ``models [clients, d]``. :meth:`on_exchange` gets the result.

        An override may pass all that ``fed.exchange`` takes, such as a tuple of models and weights.
        For a round without gossip, an override calls :meth:`complete` instead, and then :meth:`train` for the next one.
        """
        self.gossip_steps += 1
        self.mix_again(fed, models)

    def mix_again(self, fed: Federation, models: Any) -> None:
        """Start another gossip step with the last graph, also if the topology draws a new one for every step."""
        from fedsim.devices.graphs import check_mixing, with_unit_columns

        draw = fed.rng("topology", self.gossip_steps - 1)
        mixing_matrix = self.topology.mixing_matrix(fed.clients, draw, self.finished)
        if self.mixing_columns_sum_to_one:
            mixing_matrix = with_unit_columns(self.topology, mixing_matrix)
        else:
            check_mixing(self.topology, mixing_matrix)
        self.exchange(fed, models, mixing_matrix)

    def exchange(self, fed: Federation, models: Any, mixing_matrix: Tensor) -> None:
        """Start a gossip step with a mixing matrix ``[clients, clients]``.

        Unlike ``fed.exchange``, this follows the settings ``keep_variance`` and ``mix_online_only``.
        """
        in_place = _avoids_copies(self, fed) and models is not self.models  # evaluations read these during the round
        if self.mix_online_only:
            models = self._with_online_peers(fed, models)
            peers = np.arange(fed.clients) if self._online_peers is None else self._online_peers
            fed._exchange_online(models, peers, mixing_matrix, self.keep_variance, in_place)
        elif in_place:
            fed._exchange_in_place(models, mixing_matrix, self.keep_variance)
        else:
            fed.exchange(models, mixing_matrix, keep_variance=self.keep_variance)
        self.mixing = True

    def _with_online_peers(self, fed: Federation, models: Tensor) -> Tensor:
        """Return the models of the peers that have taken part in this round, and of those that have come online."""
        if self._online_peers is None or fed.online[self._online_peers].sum() == fed.online.sum():
            return models
        rows = dict(zip(self._online_peers.tolist(), models, strict=True))
        self._online_peers = np.union1d(self._online_peers, np.flatnonzero(fed.online))
        return torch.stack([rows.get(peer, self.models[peer]) for peer in self._online_peers.tolist()])

    def complete(self, fed: Federation, models: Tensor) -> None:
        """End the round. ``models [clients, d]`` become the clients' models; an override may pass other ones."""
        if isinstance(models, tuple) or models.shape[1:] != (fed.layout.size,):
            raise SimulationError(
                f"{type(self).__name__}: the round has ended with a tuple, or a tensor of another width; override "
                f"complete, and pass only the models [{fed.clients}, {fed.layout.size}] to super().complete"
            )
        if self._online_peers is not None:
            models = self.models.index_copy_(0, _rows(self._online_peers, models), models)
            self._online_peers = None
        self.models = models
        self.in_round = False
        self.finished += 1
        fed.publish(models.mean(dim=0), used=self.replies)
        self.replies = []

    @override
    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        return super().own_models(fed) or dict(enumerate(self.models))

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        return {"global": fed.model, "nodes": self.models}

    @override
    def _views_at_end(self) -> tuple[str, ...]:
        return ("nodes",) if self.eval_peers == "end" else ()


def override_in_round(strategy: Peers) -> Override | None:
    """Return a user's method that is called during a round; None without any."""
    return ending_override(strategy, METHODS_IN_ROUND)


def repeat_lost_round(strategy: Peers, fed: Federation) -> bool:
    """After a lost task, let the peers train again if their round has no update and no task left; return whether so."""
    if not strategy.in_round or strategy.replies or fed.in_flight:
        return False
    strategy._trained_peer_models = strategy._online_peers = None
    strategy.train(fed)
    return True


def remedy_for_stall(strategy: Strategy, fed: Federation) -> str:
    """Return the end of the message about a run in which nothing can happen; empty unless peers are the cause."""
    if not isinstance(strategy, Peers):
        return ""
    if strategy.mixing:
        return "; end the round's last gossip step with super().on_exchange(fed, models, tag)"
    if len(fed.idle()) and not strategy.redefines(Peers, "schedule"):
        return f"; {_DUTY_OF_MIX}"
    return ""


def _mix_trained(strategy: Peers, fed: Federation) -> None:
    """Call ``mix`` with the trained models."""
    trained, strategy._trained_peer_models = strategy._trained_peer_models, None
    if trained is None:
        trained = strategy.models.clone()
        for reply in strategy.replies:
            trained[reply.client] = reply["model"]
    planned = fed._planned_events()
    finished = strategy.finished
    mix: Callable[[Federation, Tensor], object] = strategy.mix
    returned = mix(fed, trained)
    if strategy.finished != finished:
        return
    if fed._planned_events() > planned:
        _count_start(strategy, fed)
    elif isinstance(returned, Tensor):
        warn_once(f"{type(strategy).__name__}.mix returns a tensor, which has no effect; {_DUTY_OF_MIX}")


def _count_start(strategy: Peers, fed: Federation) -> None:
    """Warn of a round whose ``mix`` starts its gossip again, and end the run if this goes on."""
    if not (fed.exchanges_in_flight or strategy.redefines(Strategy, "on_timer", "on_message")):
        return  # without a handler, a timer only serves to have `mix` called again
    strategy._round_starts += 1
    text = (
        f"{type(strategy).__name__}.mix was called again in one round, and has started another gossip step, message or "
        "timer; end the round with super().on_exchange(fed, models, tag), and set self.mixing = True to wait until then"
    )
    if strategy._round_starts >= MAXIMUM_RESTARTS and fed.exchanges_in_flight:
        raise SimulationError(text)
    # If `mix` holds the round, it was only called again because the subclass has reset `mixing` on purpose.
    if strategy._round_starts > 1 and not strategy.mixing:
        warn_once(text)


def _rows(peers: NDArray[np.int64], models: Tensor) -> Tensor:
    return moved(torch.from_numpy(peers), models.device)


def _avoids_copies(strategy: Peers, fed: Federation) -> bool:
    return fed._has_large_model and override_in_round(strategy) is None


def _copies_only_online_peers(strategy: Peers, fed: Federation) -> bool:
    """Return whether a round needs no copy of the offline peers' models."""
    return strategy.mix_online_only and not strategy.redefines(Peers, "schedule") and _avoids_copies(strategy, fed)
