"""Edge servers between the clients and the server.

Each client belongs to one edge, and the network model gives the link between the two. The **backhaul** is the link
between an edge and the server. A method that does not work at the edges sends each download and upload through both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import (
    check_choice,
    check_int,
    check_number,
    check_optional_int,
    check_seconds,
    two_spellings,
    without_omegaconf,
)
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.devices.availability.base import ClassCounts
from fedsim.devices.names import plain_id

DEFAULT_COUNT = 5
"""The number of edges in HierFAVG's example."""


class Edges(Recorded):
    """Edge servers, through which clients reach the server.

    The *backhaul* is the link between an edge and the server. The columns ``down_seconds`` and ``up_seconds`` of a
    run's events leave out its latency. ``fed.expected_seconds`` includes this latency, but ignores its bandwidth.

    With ``fed.send``, an edge can send messages to its own clients and to ``fedsim.SERVER``. The vectors that it sends
    to the server are compressed like updates, and ``compute.server_update`` is charged once for each such message.

    Args:
        count: number of edges; None for none, or for 5 if the strategy needs edges, or for as many as ``by`` names.
        by: which clients share an edge: ``random``; ``label`` for those with the same most frequent class; ``trace``
            for the column ``edge`` in the table of the devices; or a list with a number or name for each client.
        bandwidth: Mbit/s of each edge's link to the server in each direction, which all its transfers share.
        latency: seconds that this link adds to a transfer.
    """

    def __init__(
        self,
        count: int | None = None,
        by: str | Sequence[int | str] = "random",
        bandwidth: float = 100.0,
        latency: float = 0.05,
    ) -> None:
        self.count = check_optional_int("count", count, minimum=1)
        self.by: str | list[int | str]
        if isinstance(without_omegaconf(by), (list, tuple, range, np.ndarray)):
            self.by = [str(each) if isinstance(each, str) else check_int("by", each) for each in by]
        else:
            self.by = check_choice("by", by, ("random", "label", "trace"))
        self.bandwidth = check_number("bandwidth", bandwidth, above=0)
        self.latency = check_seconds("latency", latency, minimum=0)

    def assign(
        self,
        samples: NDArray[np.int64],
        randomness: Randomness,
        class_counts: ClassCounts,
        models: Mapping[str, Any],
        is_needed: bool,
    ) -> NDArray[np.int64] | None:
        """Return the number of each client's edge, from 0 and without gaps, ``[clients]``; None without edges.

        Args:
            samples: number of examples of each client.
            randomness: source of the run's random numbers.
            class_counts: as for :meth:`fedsim.System.prepare`.
            models: the other device models by group, of which one may have a trace.
            is_needed: whether the strategy works at the edges.

        Raises:
            ConfigError: naming the setting.
        """
        clients = len(samples)
        if self.by not in ("random", "label"):
            return self._named(clients, randomness, models)
        if self.count is None and not is_needed:
            for name, default in vars(Edges()).items():
                if (value := getattr(self, name)) != default:
                    raise ConfigError(f"edges.{name}={value}: has no effect without edges; set edges.count")
            return None
        active = max(1, int(np.count_nonzero(samples)))
        count = self.count or min(DEFAULT_COUNT, active)
        if count > active:
            raise ConfigError(f"edges.count={count}: must be at most {active}, the clients with examples")
        keys = [randomness("edges", np.arange(clients)).uniform()]
        if self.by == "label":
            if (counts := class_counts()) is None:
                raise ConfigError("edges.by=label: the problem has no classes; set edges.by=random")
            keys.append(counts.argmax(axis=1))
        numbers = np.empty(clients, dtype=np.int64)
        numbers[np.lexsort([*keys, samples == 0])] = np.arange(clients) * count // active % count
        return numbers

    def _named(self, clients: int, randomness: Randomness, models: Mapping[str, Any]) -> NDArray[np.int64]:
        """Return the edges of a list or a trace, numbered in the order of their names."""
        names: Any = self.by
        if self.by == "trace":
            traces = {group: model for group, model in models.items() if hasattr(model, "edge_names")}
            found = (model.edge_names(group, clients, randomness) for group, model in traces.items())
            names = next((each for each in found if each is not None), None)
            if names is None:
                raise ConfigError(
                    "edges.by=trace: no table of devices has a column edge; add it to the table of compute=trace, "
                    "network=trace or availability=trace"
                )
        if len(names) != clients:
            raise ConfigError(f"edges.by: has {len(names)} entries for {clients} clients; give one for each client")
        distinct, numbers = np.unique(names, return_inverse=True)
        if distinct.dtype.kind == "U" and (pair := two_spellings(distinct.tolist(), plain_id)):
            warn_once(
                f"edges.by: {pair[0]!r:.40} and {pair[1]!r:.40} are two edges; if they are one, spell them the same"
            )
        if self.count not in (None, len(distinct)):
            raise ConfigError(f"edges.count={self.count}: edges.by gives {len(distinct)} edges; leave out edges.count")
        return numbers.astype(np.int64)
