"""Lets ``as_strategy`` take the place of a strategy of ``flwr.server.strategy``, in an app with a ``server_fn``.

Flower's ``Server.fit`` has synchronous rounds, and tells its strategy neither their number nor the grid. So this method
is replaced by one that leaves the whole run to a strategy of fedsim, and calls the original for every other strategy.
A subclass that adds to ``fit`` gets the usual ``History``.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from flwr.app import Array, ArrayRecord, RecordDict
from flwr.common import Parameters
from flwr.serverapp.strategy import Result

from fedsim.core.errors import ConfigError, SimulationError
from fedsim.flower.dropin.older_clients import OWN_METRICS
from fedsim.flower.dropin.replies import mean_metrics, read_weight

if TYPE_CHECKING:
    from flwr.server import History, Server

logger = logging.getLogger("fedsim")

NAMES = {
    "fraction_fit": "fraction_train",
    "min_fit_clients": "min_train_nodes",
    "min_evaluate_clients": "min_evaluate_nodes",
    "min_available_clients": "min_available_nodes",
    "fit_metrics_aggregation_fn": "train_metrics_aggr_fn",
    "evaluate_metrics_aggregation_fn": "evaluate_metrics_aggr_fn",
}
"""The setting of ``as_strategy`` for each argument of the older FedAvg that has another name."""

DEFAULTS = {
    **dict.fromkeys(("fraction_fit", "fraction_evaluate"), 1.0),
    **dict.fromkeys(("min_fit_clients", "min_evaluate_clients", "min_available_clients"), 2),
    **dict.fromkeys(("initial_parameters", "evaluate_fn", "on_fit_config_fn", "on_evaluate_config_fn")),
    **dict.fromkeys(("fit_metrics_aggregation_fn", "evaluate_metrics_aggregation_fn")),
    "accept_failures": True,
}
"""The arguments of the older FedAvg. They are its attributes, too, which apps read and set before the run."""


def with_current_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``as_strategy`` with those of the older FedAvg converted.

    Raises:
        ConfigError: if a setting is given under both names, or cannot hold.
    """
    current = dict(settings)
    if not current.pop("accept_failures", True):
        raise ConfigError("accept_failures=False: fedsim's strategies use the updates that arrive; leave it out")
    current.pop("inplace", None)  # how Flower uses memory
    for name in NAMES.keys() & current.keys():
        value = current.pop(name)
        if NAMES[name] in current:
            raise ConfigError(f"{name}={value}: {NAMES[name]} sets the same; give one of the two")
        if name.endswith("_fn") and callable(value):
            value = functools.partial(_combined, value, name.startswith("evaluate"))
        # With fraction_fit=0, Flower trains min_fit_clients.
        current[NAMES[name]] = 1e-9 if name == "fraction_fit" and value == 0 else value
    return current


class _Scored(dict[str, Any]):
    """A loss and metrics as one mapping. Both are kept, because a metric may be named ``loss``, too."""

    def __init__(self, loss: Any, metrics: Mapping[str, Any]) -> None:
        super().__init__({**metrics, "loss": loss})
        self.pair = loss, dict(metrics)


def _combined(combine: Callable[..., Any], has_loss: bool, replies: list[RecordDict], key: str) -> Any:
    """Return the metrics of replies, combined by a function of pairs of a weight and a client's metrics."""
    own = [each[OWN_METRICS] if OWN_METRICS in each else next(iter(each.metric_records.values())) for each in replies]
    metrics = combine([(read_weight(reply, key), dict(each)) for reply, each in zip(replies, own, strict=True)])
    loss = mean_metrics(replies, key).get("loss") if has_loss else None
    return metrics if loss is None else _Scored(loss, metrics)


def arrays_of(parameters: Parameters) -> ArrayRecord:
    """Return a model of the older interface as a record, whose names are the positions. No array is decoded yet."""
    arrays = (Array(dtype="", shape=(), stype=parameters.tensor_type, data=each) for each in parameters.tensors)
    return ArrayRecord({str(position): each for position, each in enumerate(arrays)})


def evaluated(evaluate_fn: Callable[..., Any], number: int, arrays: ArrayRecord) -> Any:
    """Return the metrics of the model after a round, from an ``evaluate_fn`` of the older interface."""
    returned = evaluate_fn(number, arrays.to_numpy_ndarrays(), {})
    if returned is not None and not (isinstance(returned, tuple | list) and len(returned) == 2):
        raise ConfigError(f"evaluate_fn: must return (loss, metrics) or None, not a {type(returned).__name__}")
    return None if returned is None else _Scored(float(returned[0]), returned[1])


def history_of(result: Result) -> History:
    """Return the metrics of a run as ``Server.fit`` does."""
    from flwr.server import History

    history = History()
    for number, trained in result.train_metrics_clientapp.items():
        history.add_metrics_distributed_fit(number, dict[str, Any](trained))
    for by_round, add_loss, add_metrics in (
        (result.evaluate_metrics_serverapp, history.add_loss_centralized, history.add_metrics_centralized),
        (result.evaluate_metrics_clientapp, history.add_loss_distributed, history.add_metrics_distributed),
    ):
        for number, each in by_round.items():
            metrics: dict[str, Any] = dict(each)
            loss, metrics = each.pair if isinstance(each, _Scored) else (metrics.pop("loss", None), metrics)
            if loss is not None:
                add_loss(number, loss)
            add_metrics(number, metrics)
    return history


def grid_of(server: Server) -> Any:
    """Wait for a node, and return the grid of a server. Warn of the server's code that a run does not call."""
    from flwr.server import Server, SimpleClientManager

    manager = server.client_manager()
    unused = [
        (server, Server, "fit_round"),
        (server, Server, "evaluate_round"),
        (manager, SimpleClientManager, "sample"),
    ]
    for part, base, method in unused:
        if getattr(type(part), method) is not getattr(base, method):
            logger.warning("%s.%s is not called: the strategy of as_strategy does this", type(part).__name__, method)
    manager.wait_for(1, 86_400)
    grid = getattr(next(iter(manager.all().values()), None), "grid", None)
    if grid is None:
        raise SimulationError(
            "as_strategy: the server has no node of a ServerApp; start it by ServerApp(server_fn=...)"
        )
    return grid


@functools.cache
def take_over_fit(kind: type[Any]) -> None:
    """Let Flower's ``Server.fit`` call ``_fit(server, num_rounds, timeout)`` of a strategy of this class."""
    from flwr.server import Server

    original = Server.fit

    @functools.wraps(original)
    def fit(self: Server, num_rounds: int, timeout: float | None) -> Any:
        strategy: Any = self.strategy
        return (strategy._fit if isinstance(strategy, kind) else original)(self, num_rounds, timeout)

    Server.fit = fit  # type: ignore[method-assign]
