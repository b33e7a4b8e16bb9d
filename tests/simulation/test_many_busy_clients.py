"""The work for an update does not grow with the number of clients that are training."""

from __future__ import annotations

import sys

import pytest

import fedsim
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import UniformCompute
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedbuff import FedBuff

RULE = fedsim.LocalSGD(steps=1, lr=1e-3)


def calls_for_updates(clients):
    """Return the number of function calls for the updates 31 to 60, with the evaluations of their rounds."""
    calls = []

    def count(sim):
        sys.setprofile((lambda *event: calls.append(None)) if 30 <= sim.updates < 60 else None)

    stop = fedsim.Stop(updates=60)
    fedsim.simulate(AfaCd(RULE), fedsim.Quadratic(), stop=stop, clients=clients, observer=count, progress=False)
    return len(calls)


def test_an_update_takes_as_many_calls_with_more_clients():
    assert 0 < calls_for_updates(2000) < 1.2 * calls_for_updates(200)


@pytest.mark.parametrize("on_offline", ["lose", "pause"])
def test_busy_clients_and_bytes_are_those_of_the_open_tasks(on_offline):
    seen = []

    def compare(sim):
        tasks = list(sim.open_tasks())
        moved = [task.transferred(sim.queue.now, sim.system.network) for task in tasks]
        expected = tuple(map(sum, zip(sim.tasks._closed_bytes, *moved, strict=True)))
        seen.append(sim.tasks.bytes_moved() == expected)
        seen.append(set(sim.busy.nonzero()[0]) == {task.client for task in tasks if task.status == "running"})

    network = fedsim.devices.network.ConstantNetwork(down=1e-3, up=1e-3)
    system = fedsim.System(UniformCompute(), network, Markov(2, 1), Faults(dropout=0.2, on_offline=on_offline))
    method = FedBuff(RULE, concurrency=12)
    run = fedsim.simulate(method, fedsim.Quadratic(), system, stop=fedsim.Stop(rounds=8), clients=20, observer=compare)
    assert "dropped" in set(run.events.outcome)
    assert len(seen) > 100
    assert all(seen)
