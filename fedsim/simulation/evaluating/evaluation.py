"""Evaluation of models during a run. It takes no virtual time and does not change the run.

:class:`Evaluation` decides when to evaluate, and writes the table ``metrics``. The functions after the class compute
the metrics of the strategy's *views* on the problem's test and validation examples. Views are the models that
:meth:`fedsim.Strategy.views` returns, such as the server's model. Metrics on the held-out examples of clients are in
:mod:`fedsim.simulation.evaluating.personal_measure`.
"""

from __future__ import annotations

import hashlib
import math
import reprlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final, Literal

import numpy as np
import torch
from torch import Tensor

from fedsim.communication.privacy import Privacy
from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import to_ns
from fedsim.core.messages.repeats import DIVERGENCE
from fedsim.core.randomness import needs_seeding, seeded
from fedsim.core.records import explosion
from fedsim.core.records.costs import EXAMPLE_GRADIENTS
from fedsim.core.records.log import METRIC_COLUMNS, PERSONAL, Log
from fedsim.core.tensors.numbers import one_number
from fedsim.core.vectors import ALIGNED, column_blocks, same_bits
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of, each_model
from fedsim.problems.base import details_of
from fedsim.simulation.accounts.base import AccountedRun
from fedsim.simulation.evaluating import divergence
from fedsim.simulation.evaluating.best import BestModel, validation_metric
from fedsim.simulation.evaluating.module_metrics import check_free_names, module_metrics
from fedsim.simulation.evaluating.personal_measure import (
    Columns,
    client_metrics,
    client_summary,
    column_summary,
    columns_of_rows,
    evaluate_clients,
    has_private_parameters,
    is_evaluated,
    personal_summary,
    rows_of_clients,
    summary_of_clients,
    train_set_summary,
    with_personal_measure,
)
from fedsim.simulation.state.computation import counts_computation
from fedsim.simulation.state.run_state import RunState, logger, weakly
from fedsim.strategy import Asynchronous, Peers, Reference, Strategy

AUTO: Final = "auto"
"""The default of ``eval_every``: after each round, and for new models within a round as time grows."""

Spacing = int | Literal["auto"]
"""A value of ``eval_every``."""

_TIME_GROWTH = 1.05
"""With ``auto``, a new model is evaluated if the time has grown by this factor since the last evaluation. The time to a
target is then about as exact for all methods, and the number of further evaluations grows only with its logarithm."""

_MAXIMUM_UNCHANGED = 1000
"""A run whose only limit is ``patience`` ends after so many evaluations of one model, for example if all updates are
rejected. It would never end otherwise."""

_MANY_ROWS = 100_000
"""A grid of time that has added so many rows gets a warning."""

Moment = tuple[int, int, int]
"""Virtual time (ns), number of updates and version of the model. If these are unchanged, so are the metrics."""


class Evaluation:
    """Evaluates models when this is due, and adds a row to the table ``metrics`` for each evaluation.

    Args:
        sim: state of the run, such as its strategy, problem and model.
        every: rounds between evaluations; 0 for none; ``auto`` for 1, with further evaluations within rounds.
        client_every: rounds between evaluations on held-out examples of clients; 0 for none. Each of these is part of
            the next evaluation that is due, so they are never more frequent than ``every``.
        seconds: time between evaluations, in place of ``every``; None to count rounds. References always count rounds,
            because their time has no meaning.
    """

    is_at_sites = False
    """Whether the nodes of a deployment measure the metrics of clients, on data of their own."""

    def __init__(self, sim: AccountedRun, every: Spacing, client_every: int = 0, seconds: float | None = None) -> None:
        self.sim = weakly(sim)
        self.every = 1 if every == AUTO else every
        self.client_every, self.seconds = client_every, seconds
        self.within_rounds = every == AUTO and seconds is None and _may_be_asynchronous(sim.strategy)
        """Whether new models are also evaluated before their round has ended."""
        self.log = Log(METRIC_COLUMNS)
        """The table ``metrics``."""
        if not counts_computation(sim.problem):
            del self.log.columns[EXAMPLE_GRADIENTS]
        self.latest: dict[str, float] = {}
        """Metrics of the newest evaluation."""
        self.of_module: set[str] = set()
        """The columns that ``problem.evaluate_fn`` has returned."""
        self.best = BestModel(validation_metric(sim.problem))
        self.best_of_rounds = BestModel(self.best.metric)
        """The best of the evaluations of rounds, without its model. Only kept with :attr:`within_rounds`."""
        on_grid = seconds is not None and not isinstance(sim.strategy, Reference)
        self.due: float = 0 if every and not on_grid else math.inf
        """Round of the next evaluation."""
        self.due_time: int | None = 0 if on_grid else None
        """Time of the next evaluation (ns); None if rounds are counted."""
        self._reusable: tuple[tuple[str, int], dict[str, float]] | None = None
        """The newest metrics of the views, and the :meth:`_views_key` for which they hold."""
        self._clients_due = 0
        """The first evaluation in or after this round includes the held-out examples of clients."""
        self._evaluated_at: Moment | None = None
        """Moment of the newest evaluation."""
        self._clients_evaluated_at: Moment | None = None
        """Moment of the newest evaluation that included the held-out examples of clients."""
        self._per_client: tuple[object, Columns] | None = None
        """The newest result of :func:`client_metrics`, and a value that changes when the models do."""
        followed = sim.problem.target_metric or ("",)
        self._is_always_personal = has_private_parameters(sim.problem) or followed[0].startswith(PERSONAL)
        """Whether all rows have the personal measure, and not only the last one and those of ``client_every``."""
        self._deferred: Callable[[], None] | None = None
        """A function that makes the deferred evaluation; None if there is none. See :meth:`_evaluate`."""
        self._needs_seeds = needs_seeding(*sim.problem.computing_objects())
        """Whether code of the problem may draw from the global random generators."""
        self._first: dict[str, float] = {}
        """The first value of each metric that can show an explosion."""
        self._has_own_views = sim.strategy.redefines(Strategy, "views")
        self._global: tuple[Moment, Tensor | None] | None = None
        """A moment, and a copy of the view ``global`` if it was another model than the published one."""

    def disable(self) -> int:
        """Stop all scheduled evaluations, for a strategy that calls :meth:`add_row` itself, and return ``every``."""
        if self.due_time is not None:
            self.sim.announce(f"eval_seconds={self.seconds:g} has no effect: the app decides when to evaluate", "grid")
        every, self.every, self.due, self.due_time = self.every, 0, math.inf, None
        self.within_rounds = False
        return every

    def evaluate_round(self, round: int) -> None:
        """Make the evaluation that is due in this round, and schedule the next one."""
        self.due = (round // self.every + 1) * self.every
        self._evaluate_due(round)

    def evaluate_time(self) -> None:
        """Make the evaluation that is due at this time, and schedule the next one."""
        assert self.seconds is not None
        period = to_ns(self.seconds)
        self.due_time = (self.sim.queue.now // period + 1) * period
        if not len(self.log) and self.every > 1:
            logger.info("eval_seconds=%g replaces eval_every=%d", self.seconds, self.every)
        if len(self.log) >= _MANY_ROWS:
            self.sim.announce(f"eval_seconds={self.seconds:g}: has made {_MANY_ROWS} evaluations; raise it", "grid")
        self._evaluate_due(self.sim.round)

    def evaluate_new_model(self) -> None:
        """Evaluate within a round, if the model is new and enough time has passed."""
        assert self._evaluated_at is not None
        time, _, version = self._evaluated_at
        if self.sim.version != version and self.sim.queue.now > _TIME_GROWTH * time:
            losses = self.sim.loss_sum, self.sim.loss_count
            with self.sim.stopwatch.part("evaluation"):
                self._evaluate(include_clients=False)
            self.sim.loss_sum, self.sim.loss_count = losses  # the round's `train_loss` is that of all its updates

    def _evaluate_due(self, round: int) -> None:
        include_clients = bool(self.client_every) and round >= self._clients_due
        if include_clients:
            self._clients_due = (round // self.client_every + 1) * self.client_every
        with self.sim.stopwatch.part("evaluation"):
            self._evaluate(include_clients)

    def evaluate_end(self) -> None:
        """Evaluate at the end of the run, unless the newest evaluation was made at this moment and is complete.

        If the run has diverged, this is announced.
        """
        self.finish_deferred()
        if self.every:
            with self.sim.stopwatch.part("evaluation"):
                self._evaluate_last()
        sim = self.sim
        rejected = sim.warnings["rejected results"]
        outcomes = {"rejected": rejected, "applied": sim.updates - rejected}
        if how := explosion.explosion(self._history(), outcomes, sim.problem.metric_directions):
            self._announce_divergence(how)

    def _evaluate_last(self) -> None:
        include_clients, moment = bool(self.client_every), self._moment()
        if self._evaluated_at != moment:
            self._evaluate(include_clients)
            self.finish_deferred()
        metrics, columns = dict(self.latest), self._client_columns()
        if at_end := self.sim.strategy._views_at_end():
            views = {name: view for name, view in self.sim.strategy.views(self.sim).items() if name in at_end}
            with self._seeded():
                _add_new(metrics, _view_metrics(self.sim, views, self._client_columns))
        if columns:
            if include_clients and self._clients_evaluated_at != moment:
                self._add_clients(metrics, columns)
            _add_new(metrics, personal_summary(columns, self.sim.problem))
        if len(metrics) > len(self.latest):  # the last row lacks what is only measured at the end
            self.log.pop()
            self.add_row(self.progress(), metrics)

    def global_model(self) -> Tensor:
        """Return the model ``[d]`` that the last metrics describe, which the run saves. It is never changed."""
        if self._global is None or self._global[0] != self._moment():
            self._keep_global(self.sim.strategy.views(self.sim) if self._has_own_views else {})
        assert self._global is not None
        return self.sim.saved_model if self._global[1] is None else self._global[1]

    def _keep_global(self, views: Mapping[str, Tensor]) -> None:
        """Keep the view ``global``, because another call of ``views`` may give another model, as by a random draw."""
        model = self._kept(views) if self._has_own_views else self.sim.current
        self._global = self._moment(), None if model is self.sim.current else model

    def per_client(self) -> Columns:
        """Return the metrics of each client on its held-out examples, ``[clients]`` each.

        ``loss`` and ``accuracy`` are metrics of the current model on the client's test examples, ``val_loss`` and
        ``val_accuracy`` on its validation examples. Metrics of personal models have the same names with the prefix
        ``own_``. The values are NaN for clients without held-out examples or without a personal model. The prefix
        ``personal_`` marks the personal measure. The result is empty if no client has held-out examples.
        """
        return with_personal_measure(self._client_columns())

    def _add_clients(self, metrics: dict[str, float], columns: Columns) -> None:
        """Add the summary of the clients' columns to the metrics of this moment, and pass them to the accounts."""
        _add_metrics(metrics, client_summary(columns, self.sim.problem), "the clients")
        self._clients_evaluated_at = self._moment()
        for call in self.sim.accounts.on_client_metrics:
            call(self.sim, columns)

    def _client_columns(self) -> Columns:
        """Return :meth:`per_client` without the personal measure."""
        sim = self.sim
        if not sim.problem.client_parts:
            return {}
        key: object = self._moment()
        if self.due_time is not None:  # states of clients only change with the version, or by `fed.accept`
            is_stored = not sim.strategy.redefines(Strategy, "own_models")
            key = self._views_key(sim.strategy.views(sim)), sim.accepted, is_stored or sim.queue.handled
        if self._per_client is None or self._per_client[0] != key:
            with self._seeded():
                self._per_client = key, client_metrics(sim)
        return self._per_client[1]

    def reached(self, target: float) -> bool:
        """Return whether the newest evaluation has reached the target of the run, see :class:`fedsim.Stop`."""
        metric = self.sim.problem.target_metric
        if metric is None or not self.latest:
            return False
        name, side = metric
        if name not in self.latest:
            raise SimulationError(
                f"target={target}: the strategy's views give no '{name}'; name the view of the target \"global\""
            )
        return self.latest[name] >= target if side == "above" else self.latest[name] <= target

    def is_out_of_patience(self, patience: int) -> bool:
        """Return whether the last ``patience`` evaluations of new models were no better than an earlier one."""
        if self.best.metric is not None and self.latest and self.best.metric[0] not in self.latest:
            raise SimulationError(f"patience={patience}: the evaluations have no '{self.best.metric[0]}'; leave it out")
        counted = self.best_of_rounds if self.within_rounds else self.best
        if counted.unchanged >= _MAXIMUM_UNCHANGED:
            limits = {name for name, limit in vars(self.sim.limits).items() if limit is not None}
            if limits <= {"patience", "target"}:
                return True
        return counted.since >= patience

    def progress(self) -> tuple[Any, ...]:
        """Return the values with which a row in ``metrics`` begins: time, rounds, updates, and all costs so far."""
        sim = self.sim
        down, up = sim.bytes_moved()
        totals = [account.total(sim) for account in sim.accounts.by_column.values()]
        if (computed := sim.computed()) is not None:
            totals.insert(0, computed)
        return sim.version, sim.round, sim.now, sim.updates, sim.samples_done, up, down, *totals

    def add_row(self, progress: tuple[Any, ...], metrics: Mapping[str, float]) -> None:
        """Add a row to ``metrics``.

        Args:
            progress: result of :meth:`progress` at the moment to which the metrics belong.
            metrics: values by name. A new name adds a column, without values in earlier rows.
        """
        self.latest = dict(metrics)
        for name in self.sim.accounts.by_column:  # other runs leave these names free
            if name in self.latest:
                self.latest[f"own_{name}"] = self.latest.pop(name)
        for name in self.latest:
            self.log.columns.setdefault(name, "float64")
        values = [self.latest.get(name) for name in list(self.log.columns)[len(progress) :]]
        self.log.append((*progress, *values))
        for name in explosion.watched(self.latest):
            first, value = self._first.setdefault(name, self.latest[name]), self.latest[name]
            if explosion.growth(first, value) >= explosion.CERTAIN_GROWTH:
                self._announce_divergence(f"{explosion.describe_growth(name, first, value)} in round {progress[1]}")

    def _announce_divergence(self, how: str) -> None:
        remedy = divergence.remedy(self.sim.strategy, self.sim.channel)
        if how == explosion.ALL_REJECTED:  # a wrong name or shape is no matter of the rate
            remedy = f"the warnings above say why; if values are not finite, {remedy}"
        self.sim.announce(f"the run diverges: {how}; {remedy}", DIVERGENCE)

    def _history(self) -> dict[str, list[float]]:
        """Return the values of each metric so far, without the evaluations that lack it."""
        rows = [row for row in self.log.rows() if row is not None]
        return {
            name: [row[index] for row in rows if index < len(row) and row[index] is not None]
            for index, name in enumerate(self.log.columns)
            if name not in METRIC_COLUMNS
        }

    def finish_deferred(self) -> None:
        """Make the deferred evaluation, if there is one."""
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            with self.sim.stopwatch.part("evaluation"):
                deferred()

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`, including the whole table, which is short."""
        self.finish_deferred()
        return {
            "latest": self.latest,
            "of_module": sorted(self.of_module),
            "due": self.due,
            "due_time": self.due_time,
            "losses": (self.sim.loss_sum, self.sim.loss_count),
            "clients_due": self._clients_due,
            "evaluated_at": self._evaluated_at,
            "clients_evaluated_at": self._clients_evaluated_at,
            "columns": self.log.columns,
            "rows": self.log.rows(),
            "best": self.best.snapshot(),
        }

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        self.latest, self.of_module = snapshot["latest"], set(snapshot["of_module"])
        self.due, self._clients_due = snapshot["due"], snapshot["clients_due"]
        self.due_time = snapshot["due_time"]
        self.sim.loss_sum, self.sim.loss_count = snapshot["losses"]
        self._evaluated_at = snapshot["evaluated_at"]
        self._clients_evaluated_at = snapshot["clients_evaluated_at"]
        self.log.columns = snapshot["columns"]
        self.log.load([], snapshot["rows"])
        self._first = {name: values[0] for name, values in self._history().items() if values}
        for row in self.log.rows():
            values = zip(self.log.columns, row or (), strict=False)
            self._offer({name: value for name, value in values if value is not None}, lambda: None)
        self.best.restore(snapshot["best"])

    def _moment(self) -> Moment:
        return self.sim.queue.now, self.sim.updates, self.sim.version

    def _views_key(self, views: Mapping[str, Tensor]) -> tuple[str, int] | None:
        """Return a value that is equal for evaluations of the same models; None without a grid of time."""
        if self.due_time is None:
            return None
        digest = hashlib.sha256()  # views other than the current model may change without a server step
        for name, view in views.items():
            digest.update(f"{name}{view.shape}".encode())
            if not view.to(self.sim.current.device).equal(self.sim.current):
                digest.update(view.detach().cpu().contiguous().view(torch.uint8).numpy().data)
        return digest.hexdigest(), self.sim.version

    def _seeded(self) -> AbstractContextManager[None]:
        """Return a context that seeds the global generators if code of the problem may draw from them.

        All evaluations have the same seed, so that metrics differ only because models differ.
        """
        return seeded(0) if self._needs_seeds else nullcontext()

    def _evaluate(self, include_clients: bool) -> None:
        """Evaluate the strategy's views, and with ``include_clients`` also the held-out examples of clients.

        If workers train in other processes, and the run does not depend on the metrics, the evaluation is deferred
        until the run has to wait for the workers.
        """
        self.finish_deferred()
        sim = self.sim
        progress, views, size = self.progress(), sim.strategy.views(sim), sim.layout.size
        if not isinstance(views, Mapping) or not all(
            isinstance(each, Tensor) and each.ndim in (1, 2) and each.shape[-1] == size for each in views.values()
        ):
            name = type(sim.strategy).__name__
            raise SimulationError(f"{name}.views() must return a dict of models, tensors [{size}] or [k, {size}]")
        views = {name: view for name, view in views.items() if name not in sim.strategy._views_at_end()}
        self._evaluated_at, key = self._moment(), self._views_key(views)
        self._keep_global(views)
        for call in sim.accounts.on_evaluation:
            call(sim, views)
        other_metrics = sim.channel.metrics()
        _add_metrics(other_metrics, _strategy_metrics(sim), f"{type(sim.strategy).__name__}.metrics()")
        for call in sim.accounts.metrics:
            other_metrics |= call(sim)
        is_personal = include_clients or self._is_always_personal
        optional = self._training_loss()
        if (
            sim.pool.trains_in_background
            and sim.limits.target is None
            and sim.limits.patience is None
            and self.best.copy_own_models is None
            and not is_personal  # the states of clients may change before the deferred evaluation
            and all(vectors.ndim == 1 for vectors in views.values())  # the models of all clients are not copied
        ):
            copies = {name: vector.clone() for name, vector in views.items()}
            self._deferred = partial(self._evaluate_views, progress, copies, sim.current, other_metrics, optional, key)
            return
        if include_clients:
            self._add_clients(other_metrics, self._client_columns())
        if is_personal:
            optional = personal_summary(self._client_columns(), sim.problem) | optional
        self._evaluate_views(progress, views, sim.current, other_metrics, optional, key)

    def _training_loss(self) -> dict[str, float]:
        """Return ``train_loss`` of the updates since the last call, if there is one and the run is not private."""
        sim = self.sim
        total, count, sim.loss_sum, sim.loss_count = sim.loss_sum, sim.loss_count, 0.0, 0
        return {"train_loss": total / count} if count and not hides_losses(sim.channel.privacy, sim.strategy) else {}

    def _evaluate_views(
        self,
        progress: tuple[Any, ...],
        views: Mapping[str, Tensor],
        published: Tensor,
        other_metrics: dict[str, float],
        optional: dict[str, float],
        key: tuple[str, int] | None,
    ) -> None:
        """Evaluate views, and add a row with their metrics and the others; see :func:`_add_new`, :meth:`_views_key`.

        ``published`` is the server's model at the moment of the views, which need not include a global one.
        """
        if self._reusable is not None and self._reusable[0] == key:
            metrics = dict(self._reusable[1])
        else:
            with self._seeded():
                metrics = _view_metrics(self.sim, views, self._client_columns)
            measured = module_metrics(self.sim, views.get("global", published))
            check_free_names(measured, {*metrics, *other_metrics, *optional})
            self.of_module.update(measured)
            metrics |= measured
            self._reusable = None if key is None else (key, dict(metrics))
        _add_metrics(metrics, other_metrics, "the strategy or the clients")
        _add_new(metrics, optional)
        self.add_row(progress, metrics)
        self._offer(dict(zip(self.log.columns, progress, strict=False)) | metrics, partial(self._kept, views))

    def _offer(self, row: Mapping[str, float], model: Callable[[], Tensor | None]) -> None:
        """Keep an evaluation if it is the best, and count it for ``patience`` if it is the first of its round."""
        self.best.offer(row, model)
        if self.within_rounds and row["round"] != self.best_of_rounds.last_round:
            self.best_of_rounds.offer(row, lambda: None)

    def _kept(self, views: Mapping[str, Tensor]) -> Tensor:
        """Return the evaluated model ``[d]`` as a tensor that never changes, if possible without a copy."""
        current = self.sim.current
        model = views.get("global", current)
        if model.ndim == 2 or model.to(current.device).equal(current):
            return current
        return model.detach().to(current, copy=True)


def _may_be_asynchronous(strategy: Strategy) -> bool:
    """Return False for a strategy whose rounds are its own server's rounds, and not a count of updates or exchanges."""
    return isinstance(strategy, Asynchronous | Peers) or not strategy.redefines(Strategy, "rounds")


def _strategy_metrics(sim: RunState) -> dict[str, float]:
    """Return the strategy's metrics as plain numbers, without those that are None because they have no value yet."""
    returned: Any = sim.strategy.metrics(sim)
    source, metrics = f"{type(sim.strategy).__name__}.metrics()", dict[str, float]()
    if not hasattr(returned, "items") or not all(isinstance(name, str) for name, _ in returned.items()):
        raise SimulationError(f"{source} must return a dict of numbers by name, got {reprlib.repr(returned)}")
    for name, value in returned.items():
        if (number := one_number(value, f"metric '{name}' of {source}")) is not None:
            metrics[name] = number
    return metrics


def _add_metrics(metrics: dict[str, float], more: Mapping[str, float], source: str) -> None:
    """Add more metrics to ``metrics``.

    Raises:
        SimulationError: if the table ``metrics`` would have two columns of the same name. The message names ``source``.
    """
    for name in more:
        if name in metrics or name in METRIC_COLUMNS:
            raise SimulationError(
                f"metric '{name}' of {source}: the table metrics already has a column '{name}'; rename one"
            )
    metrics |= more


def hides_losses(privacy: Privacy, strategy: Strategy) -> bool:
    """Return whether clients must keep their training losses, which no guarantee of privacy covers."""
    return type(privacy) is not Privacy or bool(strategy.adds_noise)


def _add_new(metrics: dict[str, float], more: Mapping[str, float]) -> None:
    """Add the metrics whose names are free. A user's strategy or problem may have had them before fedsim did."""
    for name, value in more.items():
        metrics.setdefault(name, value)


# ---- metrics of the strategy's views -------------------------------------------------------------------


def _view_metrics(sim: RunState, views: Mapping[str, Tensor], of_clients: Callable[[], Columns]) -> dict[str, float]:
    """Return the metrics of all views, with the names described at :meth:`fedsim.Strategy.views`.

    If clients have private parameters, the view is completed with the parameters of each client and evaluated on the
    held-out examples of this client. The metrics are means over all clients. ``of_clients`` returns
    :func:`client_metrics`, which has them for the current model already.
    """
    problem = sim.problem
    metrics: dict[str, float] = {}
    for view, vectors in views.items():
        if has_private_parameters(problem):
            if vectors.ndim == 2 and len(vectors) != sim.clients:
                raise SimulationError(
                    f"the view '{view}' has {len(vectors)} models: with private parameters it must have one, or one "
                    f"for each of the {sim.clients} clients"
                )
            if view == "global" and vectors.ndim == 1:
                columns = {name: column for name, column in of_clients().items() if not name.startswith("own_")}
            else:
                columns = evaluate_clients(sim, vectors)
            view_metrics = summary_of_clients(columns, {name: is_evaluated(columns, name) for name in columns}, problem)
            if details_of(problem).evaluates_train():
                view_metrics |= train_set_summary(sim, vectors)
        elif vectors.ndim == 1:
            view_metrics = _model_metrics(problem, vectors)
        elif architectures_of(problem):
            view_metrics = _own_architecture_metrics(sim, view, vectors)
        else:
            view_metrics = column_summary(columns_of_rows(list(_metrics_of_rows(problem, vectors))), problem)
        if view != "global":
            view_metrics = {f"{view}_{name}": value for name, value in view_metrics.items()}
        if vectors.ndim == 2:
            view_metrics["consensus" if view == "nodes" else f"{view}_consensus"] = _consensus_of(sim, vectors)
        _add_metrics(metrics, view_metrics, f"the view '{view}'")
    return metrics


def _metrics_of_rows(problem: Problem, vectors: Tensor) -> Iterator[dict[str, float]]:
    """Yield the metrics of each row. Equal rows, as at the start, share them unless an evaluation may draw numbers."""
    may_draw, latest = needs_seeding(*problem.computing_objects()), dict[int, tuple[Tensor, dict[str, float]]]()
    for row in vectors:
        alignment = row.data_ptr() % ALIGNED  # it can change the last bits
        if may_draw or alignment not in latest or not same_bits(row, latest[alignment][0]):
            latest[alignment] = row, _model_metrics(problem, row)
        yield latest[alignment][1]


def _own_architecture_metrics(sim: RunState, view: str, vectors: Tensor) -> dict[str, float]:
    """Return the metrics of a stack, of whose rows only the architecture of their client counts."""
    clients, models = rows_of_clients(sim, vectors), list(each_model(sim.problem))
    if len(clients) != len(vectors):
        raise SimulationError(f"the view '{view}' has {len(vectors)} models: it must have one, or one for each client")
    columns = Columns()
    for client, vector in zip(clients.tolist(), vectors, strict=True):
        problem, part = models[sim.architecture_of[client]]
        for name, value in _model_metrics(problem, vector[part]).items():
            columns.setdefault(name, np.full(sim.clients, np.nan))[client] = value
    return summary_of_clients(columns, dict.fromkeys(columns, np.isin(np.arange(sim.clients), clients)), sim.problem)


def _consensus_of(sim: RunState, vectors: Tensor) -> float:
    """Return :func:`consensus` of a stack; with several architectures, each row's distance from the mean of its own."""
    if not architectures_of(sim.problem):
        return consensus(vectors)
    of_rows = sim.architecture_of[rows_of_clients(sim, vectors)]
    stacks = (vectors[of_rows == number][:, sim.architectures[number]] for number in np.unique(of_rows))
    return sum(len(each) * consensus(each) for each in stacks) / len(vectors)


def _model_metrics(problem: Problem, vector: Tensor) -> dict[str, float]:
    """Return the metrics of one model ``[d]`` by name, converted to plain numbers."""
    returned: Any = problem.evaluate(vector)
    try:
        return {str(name): float(value) for name, value in returned.items()}
    except (AttributeError, TypeError, ValueError, RuntimeError):
        raise SimulationError(
            f"{type(problem).__name__}.evaluate() must return a dict of numbers by name, got {returned!r}"
        ) from None


def consensus(models: Tensor) -> float:
    """Return the mean squared distance of models ``[k, d]`` from their mean; 0 if all are equal."""
    models = models.detach()
    # torch converts its whole input to float64 before it takes a mean. Results are written to existing vectors: small
    # new ones between the large temporary ones would keep the heap from using these again.
    mean, scratch = (models.new_empty(models.shape[1], dtype=torch.float64) for _ in range(2))
    for block, part in zip(column_blocks(models), column_blocks(mean[None], len(models)), strict=True):
        part.copy_(block.mean(dim=0, dtype=torch.float64))
    return float(sum(scratch.copy_(each).sub_(mean).square_().sum() for each in models) / len(models))
