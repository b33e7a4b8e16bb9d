"""The base class of references: training without communication, against which federated methods are measured."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.vectors import Layout
from fedsim.federation import Federation, Reply
from fedsim.optimizers.base import Memory
from fedsim.problems import Problem
from fedsim.strategy.base import Integers, Strategy


@dataclass
class KeptMomentum(LocalSGD):
    """SGD whose momentum continues from one task to the next."""

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "velocity": layout.zeros()}

    @override
    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Memory) -> Tensor:
        old = memory["v"] = ctx.state["velocity"]
        x = super().one_step(ctx, x, batch, memory)
        ctx.state["velocity"] = ctx.freeze(memory["v"], old)
        return x


class Reference(Strategy, ABC):
    """Training without communication. A subclass defines :meth:`start_models` and :meth:`finish_round`.

    In a round, every client with examples makes one task, by default an epoch. Clients are always online and never
    fail, and the state of their optimizer continues from round to round, as in a plain training loop.

    Args:
        local: the local rule: what clients compute when they train.
    """

    pools_examples: ClassVar[bool] = False
    """True if client 0 gets the training examples of all clients."""
    all_clients_participate = True
    has_server = False
    no_server_reason = no_aggregator_reason = "combines no updates"

    def __init__(self, local: LocalSGD | None = None) -> None:
        super().__init__(local)
        rule = self.jobs["train"].replace(uploads="model")
        if self.pools_examples:
            rule.require_common_rate("all examples are in one place")
        self.jobs["train"] = KeptMomentum.wrapping(rule) if rule.momentum and not rule.keep_optimizer else rule
        self.has_private_items = False
        """Whether the problem keeps parameters or running statistics at the clients."""
        self._replies: list[Reply] = []
        self._in_round = False
        self._completed = 0

    @abstractmethod
    def start_models(self, fed: Federation, clients: Integers) -> Tensor:
        """Return the models from which ``clients [k]`` start this round, ``[d]`` or ``[k, d]``."""

    @abstractmethod
    def finish_round(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return the model ``[d]`` that the run saves, given at least one reply with a trained ``"model"``."""

    def problem_to_train(self, problem: Problem) -> Problem:
        """Adapt the local rule to a prepared problem, and return the problem whose examples the clients train on.

        Raises:
            ConfigError: if examples are to be pooled, but clients keep a part of the model.
        """
        rule, sharing = self.jobs["train"], problem.sharing
        self.has_private_items = sharing is not None and len(sharing.private_positions) > 0
        has_private_parameters = sharing is not None and bool(sharing.is_private.any())
        if rule.optimizer.needs_model_parameters:
            warn_once(
                f"optimizer=torch: {type(self).__name__} makes a new optimizer in each round, unlike a plain loop; for "
                "fewer restarts, take more local.epochs and fewer rounds"
            )
        elif not rule.uses_sgd and not has_private_parameters:  # a client's state has no place for their moments
            for each in self.jobs.values():
                each.keep_optimizer = True
        if not self.pools_examples:
            return problem
        if self.has_private_items:
            setting = "private: must be none" if has_private_parameters else "buffers=local: must be average"
            raise ConfigError(f"problem.{setting}, {type(self).__name__} trains one model for all clients")
        if "local.batch_size" in problem.unused_settings():  # a problem without mini-batches
            rule.batch_size = None
        from fedsim.problems.pooled import pooled  # no other strategy needs it

        return pooled(problem)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {
            **super().unused_settings(),
            **dict.fromkeys(("compression", "privacy", "attack"), "on a reference, which sends nothing"),
            "selection": "because all clients take part in every round",
        }

    @override
    def rounds(self, fed: Federation) -> int:
        return self._completed

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self._replies.append(reply)

    @override
    def schedule(self, fed: Federation) -> None:
        if fed.in_flight:
            return
        self._completed += self._in_round
        replies, self._replies = self._replies, []
        if replies:
            fed.publish(self.finish_round(fed, replies), used=replies)
        clients = fed.idle()
        fed.dispatch(clients, self.start_models(fed, clients), transfer=False)
        self._in_round = True
