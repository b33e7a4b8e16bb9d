"""The contestant with fedsim: ``python -m experiments.benchmarks.ours TENSORS WORKLOAD METHOD POOL OUT``.

METHOD is ``fedavg`` or ``fedbuff``. POOL is ``inline``, ``torch`` (inline without the C kernel), ``cuda`` or
``ray:WORKERS``. The contestant is a complete run of ``fedsim.simulate``, with records in the folder OUT. An observer
reads the commands of the benchmark between two rounds.
"""

from __future__ import annotations

import sys
from collections import OrderedDict

import numpy as np
from numpy.typing import NDArray

import fedsim
from experiments.benchmarks.commands import Commands
from experiments.benchmarks.plain import Tensors
from experiments.benchmarks.tensors import module_of
from experiments.benchmarks.workloads import CLASSES, IN_FLIGHT, Workload, from_json
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import LabelTable, Partition, Spread
from fedsim.data.partitions.base import Indices
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.network import NoNetwork
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.simulation.engine import Simulation
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


class SharedSets(Spread):
    """The examples are divided into sets, and client ``i`` has set ``i % sets``."""

    def __init__(self, workload: Workload) -> None:
        self.sizes = np.full(workload.clients, workload.samples)
        self._samples, self._sets = workload.samples, workload.sets

    def of(self, client: int) -> Indices:
        """Return the positions of one client's examples, ``[samples]``."""
        first = client % self._sets * self._samples
        return np.arange(first, first + self._samples)


class SharedPartition(Partition):
    """The partition that all contestants use."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload

    def spread(self, table: LabelTable, clients: int, randomness: Randomness) -> Spread:
        """Return the partition. It is not random."""
        return SharedSets(self.workload)


def problem_of(workload: Workload, tensors: Tensors) -> fedsim.Classification:
    """Return a workload as a problem of fedsim, with the data of all contestants."""
    x, y = tensors.x.reshape(-1, *workload.shape), tensors.y.reshape(-1)
    module = module_of(workload)
    module.load_state_dict(OrderedDict(tensors.initial))
    return fedsim.Classification(
        Dataset(x, y, x[:1], y[:1], CLASSES), module, SharedPartition(workload), validation=0.0
    )


def pool_of(text: str) -> Pool:
    """Return the pool for ``inline``, ``torch``, ``cuda`` or ``ray:WORKERS``."""
    if text == "torch":
        return InlinePool(kernel="torch")
    if text == "cuda":
        return InlinePool(device="cuda")  # type: ignore[call-arg]
    kind, _, workers = text.partition(":")
    return RayPool(workers=int(workers)) if kind == "ray" else InlinePool()


class RoundControl:
    """An observer that lets a run continue for as many rounds as each command of the benchmark says.

    Args:
        commands: the commands.
    """

    def __init__(self, commands: Commands) -> None:
        self.commands = commands
        self._last_round = 0
        """The round after which the current command is complete; 0 before the first command."""
        self._updates_before = 0
        """Number of updates before the current command."""

    def __call__(self, sim: Simulation) -> None:
        """After an instant, answer the command if it is complete, and wait for the next one."""
        if sim.round < self._last_round:
            return

        def model() -> NDArray[np.float32]:
            flat: NDArray[np.float32] = sim.model.cpu().numpy()
            return flat

        if self._last_round:
            self.commands.answer(tasks=sim.updates - self._updates_before)
        self._updates_before = sim.updates
        count = self.commands.next_rounds(model)
        self._last_round = sim.round + count
        if not count:
            sim.stop("measured")


def main(tensors_path: str, workload_json: str, method: str, pool: str, out: str) -> None:
    commands = Commands()
    workload = from_json(workload_json)
    local = fedsim.LocalSGD(lr=workload.lr, batch_size=workload.batch)
    synchronous = method == "fedavg"
    run = fedsim.simulate(
        FedAvg(local) if synchronous else FedBuff(local, concurrency=IN_FLIGHT),
        problem_of(workload, Tensors(tensors_path)),
        fedsim.System(ConstantCompute() if synchronous else LognormalCompute(sigma=1.0), NoNetwork()),
        pool_of(pool),
        fedsim.Stop(rounds=10**9),
        clients=workload.clients,
        cohort=workload.cohort,
        eval_every=0,
        out=out,
        observer=RoundControl(commands),
    )
    commands.answer(group=run.manifest["group_sizes"]["mean"])


if __name__ == "__main__":
    main(*sys.argv[1:])
