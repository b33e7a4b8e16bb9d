"""Client selection: which of the idle clients ``fed.pick`` returns.

By default, :meth:`fedsim.Federation.pick` draws clients at random. The classes of this module replace the draw by a
choice that depends on the clients' losses or speeds. Such a choice is biased: the model fits some clients' data better
than others'.

To write a selection, derive a class from :class:`Selection` and define :meth:`Selection.choose`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.aggregation import expected_task_seconds
from fedsim.core.checks import check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.federation import Reply
from fedsim.local_rules import Pacing
from fedsim.optimizers.schedules import share_of_rounds
from fedsim.simulation.state.run_state import RunState

Integers = NDArray[np.int64]
Floats = NDArray[np.float64]


class Selection(Overridable, Recorded):
    """Draws clients at random, each with the same probability. Base class of all selections.

    A run makes a copy of the object, whose attributes are saved in checkpoints.
    """

    reads_losses: bool = False
    """Whether :meth:`choose` uses losses of clients, which deployments do not have."""
    needs_durations: bool = False
    """Whether :meth:`choose` uses the expected durations of tasks."""
    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

    def prepare(self, sim: RunState) -> None:
        """Check that the selection is possible in a run; called before the run writes any file.

        Raises:
            ConfigError: naming the setting.
        """
        name = type(self).__name__
        if self.needs_durations:
            sim.strategy.jobs["train"].require_known_duration(f"selection: {name}")
        if not self.reads_losses:
            return
        if sim.channel.privacy.active:
            raise ConfigError(
                f"selection: must be random or fastest with privacy, {name} uses losses that have no noise"
            )
        try:
            sim.problem.example_losses(sim.problem.initial(), int(sim.samples.argmax()))
        except ConfigError as error:
            raise ConfigError(f"selection: {name} needs losses of clients; {error}") from None

    def choose(self, sim: RunState, idle: Integers, k: int) -> Integers:
        """Return ``k`` of the clients ``idle [n]``, with ``1 <= k <= n``, in any order.

        Random numbers should depend on ``sim.picks``, the number of this call of ``fed.pick``.
        """
        return idle[sim.randomness("selection", sim.picks).choice(len(idle), k)]

    def on_used(self, sim: RunState, replies: Sequence[Reply]) -> None:
        """Handle the publication of a model for which these updates were used."""


def _draw(sim: RunState, weights: Floats | Integers, k: int) -> Integers:
    """Draw ``k`` different positions in ``weights [n]``, one after another, in proportion to the remaining weights."""
    # Of independent exponential waiting times with these rates, the shortest ones are such a draw.
    waiting = sim.randomness("selection", sim.picks).exponential(len(weights)) / weights
    return np.argsort(waiting, kind="stable")[:k]


@dataclass
class PowerOfChoice(Selection):
    """The clients with the largest losses among random candidates (Cho et al. 2020, arXiv 2010.01243).

    Candidates are drawn in proportion to their numbers of examples. They download the model and report the mean loss of
    their examples. Those with the largest losses train, as soon as the last report has arrived.

    Args:
        ratio: number of candidates for each client that is needed, d/m in the paper. With 1, all candidates train, and
            need not report anything.
    """

    ratio: float = 2.0

    reads_losses = True
    works_on_any_device = True

    def __post_init__(self) -> None:
        self.ratio = check_number("ratio", self.ratio, minimum=1)

    @override
    def choose(self, sim: RunState, idle: Integers, k: int) -> Integers:
        count = min(math.ceil(round(self.ratio * k, 9)), len(idle))
        candidates = idle[_draw(sim, sim.samples[idle], count)]
        if count == k:
            return candidates
        return candidates[np.argsort(-sim.report_losses(candidates), kind="stable")[:k]]


class Fastest(Selection):
    """The clients whose tasks have the shortest expected duration; equally fast clients are drawn at random.

    The same clients train again and again. The model hardly learns from slow clients.
    """

    needs_durations = True
    works_on_any_device = True

    @override
    def choose(self, sim: RunState, idle: Integers, k: int) -> Integers:
        seconds = expected_task_seconds(sim, sim.strategy.jobs["train"])[idle]
        order = np.lexsort((sim.randomness("selection", sim.picks).uniform(len(idle)), seconds))
        return idle[order[:k]]


LARGEST_UTILITY, ADMITTED = 0.95, 0.95
"""Oort limits utilities to this quantile, and draws from clients with this share of the score that suffices."""
PACER_ROUNDS, PACER_STEP = 20, 0.05
"""After how many rounds Oort may raise the preferred duration, and by how much, as a share of the clients."""


@dataclass
class Oort(Selection):
    """Clients with large losses and short tasks, and some that have not been tried yet (Lai et al. 2020, 2010.06081).

    The utility of client ``i`` is ``U_i = n_i sqrt(mean squared loss)``, over its ``n_i`` examples and at the model
    from which its last used update started. Utilities are limited to their 95th percentile and scaled to [0, 1]. In
    round ``R``, a client whose last update was used in round ``L_i`` has the score ``U_i + sqrt(0.1 log(R) / L_i)``. It
    is multiplied by ``(T / t_i)^penalty`` if the client's task takes longer than the preferred duration, ``t_i > T``.
    ``T`` rises if utilities have fallen in the last 20 rounds.

    Clients are drawn in proportion to their scores, from those with at least 95 % of the score that suffices. New
    clients are drawn in proportion to their speeds. Clients send their utility with the update; its few bytes are not
    counted.

    Args:
        penalty: alpha, the exponent of the penalty for stragglers.
        exploration: share of new clients in the first round.
        exploration_decay: factor of this share from round to round.
        least_exploration: the share does not fall below this.
        fast_share: share of all clients whose tasks do not take longer than ``T``, at the beginning.
    """

    penalty: float = 2.0
    exploration: float = 0.9
    exploration_decay: float = 0.98
    least_exploration: float = 0.2
    fast_share: float = 0.3

    reads_losses = needs_durations = True
    works_on_any_device = True

    def __post_init__(self) -> None:
        self.penalty = check_number("penalty", self.penalty, minimum=0)
        for name in ("exploration", "exploration_decay", "least_exploration", "fast_share"):
            setattr(self, name, check_number(name, getattr(self, name), minimum=0, maximum=1))

    @override
    def prepare(self, sim: RunState) -> None:
        super().prepare(sim)
        self._utility = np.full(sim.clients, np.nan)
        """``U_i``, ``[clients]``; NaN for clients that have not been tried."""
        self._next_utilities: dict[int, dict[float, float]] = {}
        """For each client, ``U_i`` as soon as the update of a task is used, by the time at which the task was
        dispatched. There are several if updates wait in a buffer."""
        self._last_round = np.ones(sim.clients)
        """``L_i``, ``[clients]``."""
        self._period = 0
        """Number of periods of ``PACER_ROUNDS`` rounds that have ended."""
        self._gains = [0.0, 0.0]
        """Sum of the utilities of all used updates in the last period and in this one."""
        self._fast_share = self.fast_share

    @override
    def choose(self, sim: RunState, idle: Integers, k: int) -> Integers:
        round = sim.round + 1
        self._pace(round)
        seconds = expected_task_seconds(sim, sim.strategy.jobs["train"])
        new = np.isnan(self._utility[idle])
        share = max(self.exploration * self.exploration_decay ** (round - 1), self.least_exploration)
        # Rounded up or down at random, because asynchronous servers pick one client at a time.
        tried_count = math.floor(k * (1 - share) + sim.randomness("selection: exploration", sim.picks).uniform())
        tried_count = int(np.clip(tried_count, k - np.count_nonzero(new), len(idle) - np.count_nonzero(new)))
        weights = 1 / seconds[idle]
        if tried_count:
            score = self.scores(round, seconds)[idle]
            sufficient = np.sort(score[~new])[-tried_count]
            weights[~new] = np.where(score[~new] >= ADMITTED * sufficient, np.maximum(score[~new], 1e-9), 1e-99)
        order = _draw(sim, weights, len(idle))
        positions = np.concatenate([order[~new[order]][:tried_count], order[new[order]][: k - tried_count]])
        chosen: Integers = idle[positions]
        for client in chosen.tolist():
            losses = sim.example_losses(client)
            self._next_utilities.setdefault(client, {})[sim.now] = len(losses) * math.sqrt(np.mean(losses**2))
        return chosen

    def scores(self, round: int, seconds: Floats) -> Floats:
        """Return the score of each client in a round, ``[clients]``; NaN for clients that have not been tried.

        Args:
            round: number of the round, from 1.
            seconds: expected duration of a task on each client, ``[clients]``.
        """
        limited = np.minimum(self._utility, np.nanquantile(self._utility, LARGEST_UTILITY))
        lowest, highest = np.nanmin(limited), np.nanmax(limited)
        scaled = (limited - lowest) / (highest - lowest if highest > lowest else 1.0)
        preferred = np.quantile(seconds, self._fast_share)
        slowness = np.minimum(preferred / seconds, 1) ** self.penalty
        scores: Floats = (scaled + np.sqrt(0.1 * math.log(round) / self._last_round)) * slowness
        return scores

    def _pace(self, round: int) -> None:
        """At the end of a period, raise the preferred duration if the utilities have fallen since the last period."""
        if (round - 1) // PACER_ROUNDS > self._period:
            self._period = (round - 1) // PACER_ROUNDS
            if self._gains[1] < self._gains[0]:
                self._fast_share = min(self._fast_share + PACER_STEP, 1.0)
            self._gains = [self._gains[1], 0.0]

    @override
    def on_used(self, sim: RunState, replies: Sequence[Reply]) -> None:
        for reply in replies:
            client, dispatched = reply.client, reply.task.dispatched
            utilities = self._next_utilities.pop(client, {})
            self._utility[client] = utilities.get(dispatched, self._utility[client])
            self._next_utilities[client] = {time: each for time, each in utilities.items() if time > dispatched}
            self._last_round[client] = max(sim.round, 1)
            self._gains[1] += float(np.nan_to_num(self._utility[client]))


@dataclass
class ClientCurriculum(Selection):
    """Clients with easy examples first, and then more and more of the others (Vahidian et al. 2022, arXiv 2212.12712).

    All idle clients download the model and report the mean loss of their examples. The first clients in the order of
    these losses form a pool, whose size rises as :class:`~fedsim.local_rules.Pacing` says. They train in random order.
    When the pool is used up, the idle clients report again for the next pool. As soon as a pool contains all idle
    clients, no losses are needed. In the authors' code, a round is smaller than the others if the pool ends in it; here
    the next pool completes it.

    Args:
        order: clients with ``easy`` examples first, with ``hard`` ones first, or in ``random`` order, which needs no
            losses.
        pacing: name of the pacing function.
        full_after: share of the rounds after which the pool contains all idle clients.
        first_share: share of the idle clients in the first pool.
        rounds: number of rounds of the whole curriculum.
    """

    rounds: int
    order: str = "easy"
    pacing: str = Pacing.pacing
    full_after: float = Pacing.full_after
    first_share: float = Pacing.first_share
    works_on_any_device = True

    def __post_init__(self) -> None:
        self.rounds = check_int("rounds", self.rounds)
        check_choice("order", self.order, ("easy", "hard", "random"))
        Pacing(self.pacing, self.full_after, self.first_share)  # checks the values

    @property
    def reads_losses(self) -> bool:  # type: ignore[override]
        """False if the order is random, or has no effect because all clients are in the pool from the beginning."""
        return self.order != "random" and self.first_share < 1

    @override
    def unused_settings(self) -> dict[str, str]:
        settings = ("order", "pacing", "full_after") if self.first_share == 1 else ()
        return dict.fromkeys([f"selection.{each}" for each in settings], "with selection.first_share=1")

    @override
    def prepare(self, sim: RunState) -> None:
        super().prepare(sim)
        self._pool = np.zeros(0, dtype=np.int64)
        """The clients of the pool that have not trained since it was formed, in random order."""

    @override
    def choose(self, sim: RunState, idle: Integers, k: int) -> Integers:
        chosen = self._pool[np.isin(self._pool, idle)][:k]
        if len(chosen) < k:
            others = np.setdiff1d(idle, chosen)
            pacing = Pacing(self.pacing, self.full_after, self.first_share)
            size = max(pacing(len(idle), share_of_rounds(sim.round, self.rounds)), k - len(chosen))
            pool = others if size >= len(others) else self._in_order(sim, others)[:size]
            self._pool = pool[sim.randomness("selection: pool", sim.picks).permutation(len(pool))]
            chosen = np.concatenate([chosen, self._pool[: k - len(chosen)]])
        self._pool = self._pool[~np.isin(self._pool, chosen)]
        return chosen

    def _in_order(self, sim: RunState, clients: Integers) -> Integers:
        """Return the clients in the order of the curriculum. Clients with equal losses are in random order."""
        clients = clients[sim.randomness("selection", sim.picks).permutation(len(clients))]
        if self.order == "random":
            return clients
        losses = sim.report_losses(clients)
        return clients[np.argsort(losses if self.order == "easy" else -losses, kind="stable")]
