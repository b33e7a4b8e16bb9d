"""Updates the parts in a checkpoint that have read a file, if a run goes on although files or code have changed."""

from __future__ import annotations

import copy
from typing import Any

import numpy as np

from fedsim.devices.edges import EdgeFile
from fedsim.devices.graphs import Graph
from fedsim.devices.traces import TraceAvailability, TraceBernoulli
from fedsim.simulation.engine import Simulation


def renew_files(state: dict[str, Any], sim: Simulation) -> None:
    """Give a snapshot the graph and the rows of the trace that ``sim`` has, which has not started."""
    _renew_graph(state["strategy"].get("topology"), getattr(sim.strategy, "topology", None))
    if type(sim.system.availability) is TraceAvailability:  # a subclass may have further state
        _renew_trace(state["availability"], sim.system.availability)
    if isinstance(model := sim.system.availability, TraceBernoulli):
        state["availability"] |= {"sha256": model.sha256, "long_run_share": model.long_run_share}


def _renew_graph(saved: Any, present: Any) -> None:
    if isinstance(saved, EdgeFile) and isinstance(present, EdgeFile) and saved.path == present.path:
        saved._rows, saved._loaded_graph, saved.sha256 = present._rows, present._loaded_graph, present.sha256
    elif not (isinstance(saved, Graph) and isinstance(present, Graph) and saved.sha256 == present.sha256):
        return
    saved.use_client_names(lambda: present._client_names)


def _renew_trace(saved: dict[str, Any], present: TraceAvailability) -> None:
    """Let the clients follow their present rows from the next switch on, which the event queue already has."""
    is_same = saved["sha256"] == present.sha256 and np.array_equal(saved["_devices"], present._devices)
    if is_same or not len(saved["_times"]):
        return
    due, new = saved["_times"][saved["_cursor"]], copy.deepcopy(present)
    new.advance(int(due))
    # Client 0 switches twice, which changes nothing, so that there is a switch even if no state differs.
    ids = np.append(np.flatnonzero(new.online != saved["online"]), [0, 0])
    new._times = np.append(np.full(len(ids), due), new._times[new._cursor :])
    new._clients = np.append(ids, new._clients[new._cursor :])
    saved |= vars(new) | {"online": saved["online"], "_cursor": 0}
