"""Evaluates the model after the rounds of a strategy in a Flower app, and collects Flower's ``Result``."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import Result

from fedsim.core.errors import ConfigError
from fedsim.flower.dropin.federation import AppFederation
from fedsim.flower.dropin.mailboxes import Request
from fedsim.flower.dropin.replies import mean_metrics, metrics_only, read_weight
from fedsim.flower.dropin.settings import ROUND_KEY, _RoundConfigs
from fedsim.flower.dropin.stopping import EarlyStopping, StopFunction
from fedsim.flower.dropin.tasks import AppTasks
from fedsim.flower.messages import MessageError
from fedsim.flower.simulated.models import metric_columns
from fedsim.simulation.state.run_state import weakly

logger = logging.getLogger("flwr")  # the user of a Flower app reads this log

EvaluateFunction = Callable[[int, ArrayRecord], MetricRecord | None]

ROUNDS_TO_JUDGE = 3
"""From this round on, times are compared with the work. The first tasks of a node may include loading its data."""


@dataclass
class EndedRound:
    """A round whose row in ``metrics`` is not written yet."""

    number: int
    progress: tuple[Any, ...]
    """The first values of the row, from the end of the round."""
    host_progress: Any
    columns: dict[str, float]
    missing: int = 0
    """Number of nodes that are still to evaluate the model."""
    replies: list[RecordDict] = field(default_factory=list)


class Rounds:
    """The metrics of all rounds. Nodes evaluate between two of their tasks, while the others go on training.

    Args:
        sim: the run.
        tasks: its tasks.
        evaluate_config: the user's configuration of ``evaluate`` messages.
        evaluate_fn: evaluates a model at the server.
        should_stop: returns True after the round that is to be the last.
    """

    def __init__(
        self,
        sim: AppFederation,
        tasks: AppTasks,
        evaluate_config: Mapping[str, Any],
        evaluate_fn: EvaluateFunction | None,
        should_stop: StopFunction | None = None,
    ) -> None:
        self.sim, self._tasks, self._evaluate_fn = weakly(sim), tasks, evaluate_fn
        self._configs = _RoundConfigs(evaluate_config, sim.settings, "on_evaluate_config_fn")
        self.result = Result()
        self.stopping = EarlyStopping(should_stop, sim.strategy)
        self.unwritten: deque[EndedRound] = deque()
        self._ended = self._evaluated = -1
        """The number of the last round that has ended, and of the last one that was evaluated."""

    def after_instant(self) -> None:
        """If a round or the run has ended, record it and begin the evaluation that is due."""
        sim, settings, number = self.sim, self.sim.settings, self.sim.round
        is_due = number // settings.eval_every > self._evaluated // settings.eval_every or sim.stopped is not None
        is_due = is_due and number > self._evaluated
        if number == self._ended and not is_due:
            return
        if number != self._ended:
            self.stopping.add(number, lambda: sim.arrays(sim.current))
        self._ended, host_progress = number, sim.host.end_round(number)
        if number >= ROUNDS_TO_JUDGE or sim.stopped is not None:
            sim.warn_of_unrelated_times()
        replies, self._tasks.round_replies = list(self._tasks.round_replies.values()), {}
        if replies:
            combine = settings.train_metrics_aggr_fn or mean_metrics
            self.result.train_metrics_clientapp[number] = combine(replies, settings.weighted_by_key)
        if is_due:
            self._evaluated = number
            columns = metric_columns(self.result.train_metrics_clientapp.get(number) or {}, "train_")
            columns |= metric_columns({**sim.strategy.metrics(sim), **sim.channel.metrics()}, "")
            self._evaluate(EndedRound(number, sim.evaluation.progress(), host_progress, columns))

    def check_stop(self) -> None:
        """Stop the run if ``should_stop`` returns True for one of the rounds whose evaluations are complete."""
        incomplete = min((each.number for each in self.unwritten), default=math.inf)
        if self.stopping.decide(self.result, incomplete):
            self.sim.stop("should_stop")

    def _evaluate(self, ended: EndedRound) -> None:
        sim, settings = self.sim, self.sim.settings
        self.unwritten.append(ended)
        if ended.number and settings.fraction_evaluate:
            clients = sim.connected_clients()
            count = min(len(clients), max(settings.min_evaluate_nodes, int(len(clients) * settings.fraction_evaluate)))
            for position in sorted(sim.randomness("evaluation", ended.number).permutation(len(clients))[:count]):
                config = {**self._configs[ended.number], ROUND_KEY: ended.number}
                request = sim.request(clients[position], "evaluate", sim.current, config)
                request.subject = ended
                sim.mailboxes.post(request)
            ended.missing = count
        if self._evaluate_fn is not None:
            sim.mailboxes.send()  # so that the nodes work meanwhile
            metrics = self._evaluate_fn(ended.number, sim.arrays(sim.current))
            if not isinstance(metrics, Mapping | None):
                raise ConfigError(f"evaluate_fn: must return a MetricRecord or None, not a {type(metrics).__name__}")
            if metrics is not None:
                self.result.evaluate_metrics_serverapp[ended.number] = metrics
                ended.columns |= metric_columns(metrics, "")
        self.write()

    def receive(self, request: Request) -> None:
        """Handle an ``evaluate`` message that has ended."""
        sim, ended, problem = self.sim, request.subject, request.error_text
        ended.missing -= 1
        if request.reply is not None:
            try:
                read_weight(request.reply, sim.settings.weighted_by_key)
                ended.replies.append(metrics_only(request.reply))
            except MessageError as error:
                problem = str(error)
            sim.host.settle(request.message_id, "rejected" if problem else "applied")
        if "does not implement `evaluate`" in problem:
            sim.announce(f"node {request.node} has no evaluate(); give as_strategy fraction_evaluate=0", "no evaluate")
        elif problem and request.why_lost != "skipped":
            sim.warn(f"node {request.node} has not evaluated round {ended.number}: {problem}", "lost evaluations")
        self.write()

    def write(self, everything: bool = False) -> None:
        """Write the rows of the first rounds whose evaluations are complete, or with ``everything`` all rows."""
        sim, settings = self.sim, self.sim.settings
        while self.unwritten and (everything or not self.unwritten[0].missing):
            ended = self.unwritten.popleft()
            if ended.replies:
                metrics = (settings.evaluate_metrics_aggr_fn or mean_metrics)(ended.replies, settings.weighted_by_key)
                self.result.evaluate_metrics_clientapp[ended.number] = metrics
                ended.columns |= metric_columns(metrics or {}, "client_")
            sim.evaluation.add_row(ended.progress, ended.columns)
            sim.host.add_row(ended.host_progress, ended.columns)
            shown = "".join(f", {name!r:.60} {value:.4g}" for name, value in list(ended.columns.items())[:10])
            logger.info("[ROUND %d/%d] version %d%s", ended.number, sim.limits.rounds, ended.progress[0], shown)
