"""Finds in a stopped run the gossip steps that a release before 0.8.0 has repeated.

There, an event during a step called ``mix`` again, unless ``Peers.mixing`` held the round. Such a run has two signs:
steps of one round have overlapped, and the strategy does not hold its round. Each sign alone occurs in correct runs.
"""

from __future__ import annotations

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.event_queue import NS
from fedsim.core.special_cases import AWAITED_GOSSIP
from fedsim.simulation.accounts import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.messages import Transfer
from fedsim.strategy.peers import Peers, override_in_round

_COLUMNS = ["src", "dst", "sent", "arrived"]


def find_repeated_steps(sim: Simulation, is_old_checkpoint: bool) -> None:
    """Mark a restored run if it has repeated a step. The repetitions under way in an old checkpoint get no result."""
    if not isinstance(sim.strategy, Peers) or override_in_round(sim.strategy) is None:
        return
    steps = [transfer for transfer, _ in sim.open_transfers() if transfer.gossip]
    round_starts = _round_starts(sim)
    messages = _messages(sim, steps)
    repeated = _repeated_at(messages, round_starts)
    if not repeated and not messages.duplicated(["src", "dst", "sent"]).any():
        return
    if not _has_unheld_step(sim):
        sim.add_account(_UnheldSteps())
        return
    sim.special_cases.add(AWAITED_GOSSIP)
    if is_old_checkpoint:
        for step in steps:
            sent = int(step.sent_at) / NS
            if sent in repeated or sent < round_starts.max(initial=0):
                step.tensors = None  # it would end a second round


class _UnheldSteps(Account):
    """Marks the run at its next step that ``mixing`` does not hold."""

    @override
    def on_instant_end(self, sim: AccountedRun) -> None:
        if _has_unheld_step(sim):
            sim.special_cases.add(AWAITED_GOSSIP)


def _has_unheld_step(sim: AccountedRun) -> bool:
    peers = sim.strategy
    return isinstance(peers, Peers) and peers.in_round and not peers.mixing and sim.exchanges_in_flight > 0


def _round_starts(sim: Simulation) -> NDArray[np.float64]:
    """Return the time of the first task of each version of the model, in ascending order."""
    closed = sim.tasks.log.table().select(["version", "dispatched"]).to_pandas()
    tasks = list(closed.itertuples(index=False, name=None))
    tasks += [(task.version, task.arguments.dispatched_at / NS) for task in sim.open_tasks()]
    return np.sort(pd.DataFrame(tasks, columns=["version", "time"]).groupby("version")["time"].min().to_numpy(float))


def _messages(sim: Simulation, steps: list[Transfer]) -> pd.DataFrame:
    """Return the messages so far. Those that have left and arrived together count once, as no event lay between."""
    tables = [sim.links.log.table().select(_COLUMNS).to_pandas()]
    for step in steps:
        due = step.sent_at + np.maximum(1, step.late + step.duration)
        tables.append(pd.DataFrame({"src": step.src, "dst": step.dst, "sent": step.sent_at / NS, "arrived": due / NS}))
    messages: pd.DataFrame = pd.concat(tables)
    return messages.drop_duplicates()


def _repeated_at(messages: pd.DataFrame, round_starts: NDArray[np.float64]) -> set[float]:
    """Return the times at which messages left while earlier ones of the same round were under way."""
    ends = messages.groupby("sent")["arrived"].max()
    rounds = np.searchsorted(round_starts, ends.index, side="right")
    earlier_end = ends.groupby(rounds).cummax().groupby(rounds).shift()
    return set(ends.index[earlier_end > ends.index])
