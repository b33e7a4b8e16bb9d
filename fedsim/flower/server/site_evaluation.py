"""The metrics of clients in a deployment whose nodes have their own data, which only the nodes can measure.

Between synchronous rounds, the server waits for the nodes, and the run's clock stops. If nodes are training, it goes
on, and adds each reply to the row of the model that the node has evaluated.

The wait lasts at most ``round.deadline``. The server always waits for the final evaluation, and with
``problem.monitor=personal`` for every one, up to ``deployment.ttl_seconds``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

import numpy as np
from flwr.app import Message, RecordDict
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.errors import PoolLostError, one_line
from fedsim.core.messages.repeats import DIVERGENCE
from fedsim.core.records.log import PERSONAL
from fedsim.flower.messages import HELD_OUT, MessageError
from fedsim.flower.server.failures import FIRST_FAILURES
from fedsim.flower.server.pulls import Pulls
from fedsim.flower.server.remote_tasks import RemoteRun
from fedsim.flower.server.site_best import SiteBest
from fedsim.problems.supervised import Supervised
from fedsim.problems.uses.metric_columns import metric_columns
from fedsim.runs.site_records import NO_SITE_EVALUATES, named_clients
from fedsim.runs.storage.client_metrics import client_metrics_of
from fedsim.simulation.evaluating.evaluation import Evaluation, Moment
from fedsim.simulation.evaluating.personal_measure import PREFIXES, Columns, client_summary, personal_summary
from fedsim.simulation.state.run_state import logger
from fedsim.strategy import Peers, Synchronous


@dataclass(eq=False)
class _Query:
    """The evaluation of one model at the nodes."""

    moment: Moment | None = None
    columns: Columns = field(default_factory=dict)
    counts: dict[str, NDArray[np.int64]] = field(default_factory=dict)
    """The columns ``test_samples`` and ``validation_samples``."""
    asked: set[int] = field(default_factory=set)
    replied: set[int] = field(default_factory=set)
    row: int | None = None
    """Its row in ``metrics``, once that is written."""
    has_client_columns: bool = False
    """Whether this row is one of ``client_eval_every``."""


class SiteEvaluation(Evaluation):
    """The evaluation of a deployment. While all nodes have parts of the server's data, it is that of a simulation."""

    sim: RemoteRun
    best: SiteBest

    def __init__(self, sim: RemoteRun, read_clock: Callable[[], float]) -> None:
        super().__init__(sim, sim.evaluation.every, sim.evaluation.client_every, sim.evaluation.seconds)
        self.log = sim.evaluation.log  # accounts have added columns
        self.is_wanted = bool(self.client_every or sim.problem.client_parts)
        self.best = SiteBest(self.best.metric)
        self.with_findings: list[int] = []
        """The clients whose data do not fit the server's."""
        self.query = _Query()
        """The newest evaluation at the nodes."""
        self._pulls = Pulls(sim.pool.grid, read_clock, sim.pool.settings.ttl_seconds)
        self._has_examples: dict[int, bool] = {}
        self._open: dict[str, tuple[_Query, int, int]] = {}
        """The query, client and node of each message without a reply, by its id."""

    def move_to_sites(self) -> None:
        """Let nodes measure the metrics of clients from now on, and delete those of the server's examples."""
        if self.is_wanted and not self.is_at_sites:
            self.is_at_sites = True
            columns = super()._client_columns() if len(self.log) else {}
            names = self._summary(_Query(columns=columns, has_client_columns=True))
            self._change_rows(range(len(self.log)), dict.fromkeys(self.log.columns.keys() & names))
            if curves := client_metrics_of(self.sim):
                curves.clear()

    def add_node(self, client: int, has_own_data: bool, description: RecordDict) -> None:
        """Record whether a new node can evaluate, and warn if not."""
        parts = description.config_records.get(HELD_OUT)
        self._has_examples[client] = bool(parts)
        if has_own_data and self.every and not self.is_wanted and isinstance(self.sim.problem, Supervised):
            self.sim.announce(NO_SITE_EVALUATES, "the server's test set")
        if self.is_wanted and not parts and (has_own_data or self.is_at_sites or not self.sim.problem.client_parts):
            logger.warning(
                "client %d is not evaluated: it has no held-out examples; give its data a test part, or set a larger "
                "problem.client_test, which nodes do not apply to rows with data.group or data.time",
                client,
            )

    @override
    def evaluate_round(self, round: int) -> None:
        self._ask_if_due(round)
        super().evaluate_round(round)

    @override
    def evaluate_time(self) -> None:
        self._ask_if_due(self.sim.round)
        super().evaluate_time()

    @override
    def evaluate_end(self) -> None:
        if self.is_at_sites:
            self._ask_required()
        super().evaluate_end()

    def _ask_required(self) -> None:
        """Let the nodes evaluate the final model. If required sites fail, wait for them as in an outage."""
        sim, required = self.sim, self.sim.attendance.required
        for _ in range(FIRST_FAILURES):
            sim.reconnect()
            logger.info("the nodes evaluate the final model")
            self._ask_all()
            failed = (self.query.asked - self.query.replied) & sim.pool.nodes.keys()
            if required == 1 or len(sim.pool.nodes) - len(failed) >= required:
                return
            self.query.asked -= failed
            sim.pool.failing |= failed
        raise PoolLostError(f"the final evaluation keeps failing at {named_clients(sorted(failed))}")

    def _ask_if_due(self, round: int) -> None:
        sim = self.sim
        if self.is_at_sites and self._is_always_personal:  # the best model and the end of the run depend on the replies
            self._ask_all()
        elif self.is_at_sites and self.client_every and round >= self._clients_due:
            self._ask(sim.pool.nodes.keys() - self._awaited())
            if not sim.pool.has_running_tasks:
                # A straggler must not hold up the next round for longer than it can by a task.
                free = self.query.asked & sim.pool.free_clients()
                deadline = sim.strategy.round.deadline if isinstance(sim.strategy, Synchronous) else None
                sim.wait_for_metrics(lambda: free & self._awaited(), deadline or math.inf)

    def _ask_all(self) -> None:
        self._ask(set(self.sim.pool.nodes))
        self.sim.wait_for_metrics(lambda: self._awaited(self.query), math.inf)

    def _ask(self, clients: set[int]) -> None:
        """Send the current model to those of these clients that hold examples out, and have not got it yet."""
        sim = self.sim
        if self.query.moment != self._moment():
            self.query = _Query(self._moment())
            if self._evaluated_at == self._clients_evaluated_at == self.query.moment:  # resumed after its last row
                self.query.row, self.query.has_client_columns = len(self.log) - 1, True
        model = sim.strategy.views(sim).get("global", sim.current)
        if model.ndim != 1:
            model = sim.current
        of_peers = sim.strategy.own_models(sim) if isinstance(sim.strategy, Peers) else {}
        for client in sorted(each for each in clients - self.query.asked if self._has_examples[each]):
            if message_id := sim.pool.send_evaluation(client, model, of_peers.get(client)):
                self._open[message_id] = self.query, client, sim.pool.nodes[client].id
                self.query.asked.add(client)

    def _awaited(self, only: _Query | None = None) -> set[int]:
        """Collect the replies that have arrived, and return the clients that owe one, to any query or to ``only``."""
        self.poll()
        return {client for query, client, _ in self._open.values() if only in (None, query)}

    def poll(self) -> None:
        """Store the replies that have arrived, and stop waiting for nodes that are gone or too slow."""
        if not self._open:
            return
        for reply in self._pulls.poll(list(self._open)):
            if (asked := self._open.pop(reply.metadata.reply_to_message_id, None)) is None:
                continue
            query, client, node = asked
            try:
                metrics, counts = self._read(node, reply)
            except MessageError as error:
                self.sim.warn(f"client {client} has not evaluated the model: {error}", "lost evaluations")
                continue
            query.replied.add(client)
            for name, value in metrics.items():
                query.columns.setdefault(name, np.full(self.sim.clients, np.nan))[client] = value
            for part, count in counts.items():
                query.counts.setdefault(f"{part}_samples", np.zeros(self.sim.clients, np.int64))[client] = count
            if query.row is not None:
                self._change_rows(range(query.row, query.row + 1), self._summary(query))
                if query.has_client_columns and (curves := client_metrics_of(self.sim)):
                    progress = dict(zip(self.log.columns, self.log.rows(query.row)[0] or (), strict=False))
                    curves.put(self.sim, progress, query.columns)
        if self._open:
            self._drop_disconnected()

    def _drop_disconnected(self) -> None:
        connected = set(self.sim.pool.grid.get_node_ids())
        for message_id, (_, client, node) in list(self._open.items()):
            if node not in connected:
                del self._open[message_id]
                text = f"client {client} has not evaluated the model: its node has disconnected"
                self.sim.warn(text, "lost evaluations")

    def _read(self, node: int, reply: Message) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the metrics and counts in a reply. Names that the server's problem does not have are left out."""
        if reply.has_error():
            raise MessageError(one_line(str(reply.error.reason).strip().rpartition("\n")[2][:300]))
        sim, records = self.sim, self.sim.pool.checked_content(node, reply).config_records
        problem, sent, sizes = sim.problem, dict(records.get("metrics", {})), dict(records.get(HELD_OUT, {}))
        known = metric_columns(problem) if isinstance(problem, Supervised) else []
        if problem.client_parts and (not known or problem.redefines(Supervised, "evaluate_clients")):
            known = list(problem.evaluate_clients(sim.current, np.array([0]), problem.client_parts[0]))
        names = (own + part + name for own in ("", "own_") for part in PREFIXES.values() for name in known)
        metrics = {name: sent[name] for name in names if name in sent and name.removeprefix("own_") in sent}
        counts = {part: sizes[part] for part in PREFIXES if part in sizes}
        are_counts = all(type(each) is int and 0 <= each < 2**40 for each in counts.values())
        if not (metrics and counts and are_counts and all(type(each) is float for each in metrics.values())):
            raise MessageError("its reply has no valid metrics and counts")
        return metrics, counts

    def _summary(self, query: _Query) -> dict[str, float]:
        of_clients = client_summary(query.columns, self.sim.problem) if query.has_client_columns else {}
        return of_clients | personal_summary(query.columns, self.sim.problem) | {"evaluated_sites": len(query.replied)}

    def _change_rows(self, indices: range, metrics: Mapping[str, float | None]) -> None:
        rows = self.log.rows()
        self.log.columns |= dict.fromkeys(metrics, "float64")
        for index in indices:
            rows[index] = tuple((dict(zip_longest(self.log.columns, rows[index] or ())) | dict(metrics)).values())
        self.log.load([], rows)
        if len(rows) - 1 in indices:
            self.latest = {name: each for name, each in {**self.latest, **metrics}.items() if each is not None}

    @override
    def _client_columns(self) -> Columns:
        if not self.is_at_sites:
            return super()._client_columns()
        return self.query.columns if self.query.moment == self._moment() else {}

    @override
    def add_row(self, progress: tuple[Any, ...], metrics: Mapping[str, float]) -> None:
        query, followed = self.query, self.sim.problem.target_metric
        if query.moment == self._moment():
            query.row, query.has_client_columns = len(self.log), self._clients_evaluated_at == query.moment
            metrics = {**metrics, **({"evaluated_sites": len(query.replied)} if query.replied else {})}
            if followed and followed[0].startswith(PERSONAL):  # limits need the column, even if no node has replied
                metrics.setdefault(followed[0], math.nan)
                self.best.expect(query.replied)
                if lacking := sorted(self.best.lacking):
                    text = (
                        f"evaluations without {named_clients(lacking)} do not count for the best model or for stopping"
                    )
                    self.sim.announce(text, text)
        super().add_row(progress, metrics)

    @override
    def reached(self, target: float) -> bool:
        return self.best.is_comparable and super().reached(target)

    @override
    def _announce_divergence(self, how: str) -> None:
        if self.with_findings:
            remedy = f"correct the data of {named_clients(self.with_findings)}"
            self.sim.announce(f"the run diverges: {how}; {remedy}", DIVERGENCE)
        else:
            super()._announce_divergence(how)

    @override
    def snapshot(self) -> dict[str, Any]:
        return super().snapshot() | {"is_at_sites": self.is_at_sites}

    @override
    def restore(self, snapshot: dict[str, Any]) -> None:
        super().restore(snapshot)
        self.is_at_sites = snapshot["is_at_sites"]
