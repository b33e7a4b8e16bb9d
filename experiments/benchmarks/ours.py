"""The contestant with fedsim: ``python -m experiments.benchmarks.ours POOL``.

POOL is ``inline``, ``torch`` (inline without the C kernel) or ``ray:WORKERS``. Each run is a complete one of
``fedsim.simulate``, with records on disk. An observer reads the commands of the benchmark between two rounds.
"""

from __future__ import annotations

import sys
import tempfile
from collections import OrderedDict
from contextlib import ExitStack

import numpy as np
from numpy.typing import NDArray

import fedsim
from experiments.benchmarks import workloads
from experiments.benchmarks.commands import Commands
from experiments.benchmarks.plain import Tensors
from experiments.benchmarks.tensors import module_of
from experiments.benchmarks.workloads import CLASSES, IN_FLIGHT, Workload
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import LabelTable, Partition, Spread
from fedsim.data.partitions.base import Indices
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.network import NoNetwork
from fedsim.local_rules import SAM
from fedsim.optimizers import AdamW
from fedsim.pool import InlinePool, Pool
from fedsim.pool.connection import connect, import_ray
from fedsim.pool.ray import RayPool
from fedsim.simulation.engine import Simulation
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum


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


def strategy_of(workload: Workload) -> fedsim.Strategy:
    """Return the strategy for a workload's method."""
    local = fedsim.LocalSGD(lr=workload.lr, batch_size=workload.batch, epochs=workload.epochs)
    sam = SAM(lr=workload.lr, batch_size=workload.batch, epochs=workload.epochs, rho=workloads.SAM_RADIUS)
    match workload.method:
        case "momentum":
            return FedAvg(local.replace(momentum=workloads.MOMENTUM, weight_decay=workloads.WEIGHT_DECAY))
        case "adam":
            return FedAvg(local.replace(optimizer=AdamW(eps=workloads.ADAM_EPSILON, weight_decay=0.0)))
        case "fedsam":
            return FedAvg(sam)
        case "dfedsam_mgs":
            return DFedAvg(sam, gossip=workloads.GOSSIP_STEPS)
        case "scaffold":
            return Scaffold(local)
        case "scaffold_m":
            return ScaffoldMomentum(local, workloads.BETA)
        case "fedadmm":
            return FedADMM(local, workloads.PENALTY)
        case "fedbuff":
            return FedBuff(local, concurrency=IN_FLIGHT)
    return FedAvg(local)


def pool_of(text: str) -> Pool:
    """Return the pool for ``inline``, ``torch`` or ``ray:WORKERS``."""
    if text == "torch":
        return InlinePool(kernel="torch")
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


def run(commands: Commands, tensors_path: str, workload: Workload, pool: str) -> None:
    """Train a workload for as many rounds as the commands say."""
    compute = LognormalCompute(sigma=1.0) if workload.method == "fedbuff" else ConstantCompute()
    with tempfile.TemporaryDirectory() as folder:
        result = fedsim.simulate(
            strategy_of(workload),
            problem_of(workload, Tensors(tensors_path)),
            fedsim.System(compute, NoNetwork()),
            pool_of(pool),
            fedsim.Stop(rounds=10**9),
            clients=workload.clients,
            cohort=workload.cohort,
            eval_every=0,
            out=f"{folder}/run",
            observer=RoundControl(commands),
        )
        group = result.manifest["group_sizes"]["mean"]
    commands.answer(group=group)


def main(pool: str) -> None:
    commands = Commands()
    kind, _, workers = pool.partition(":")
    with connect(import_ray(), None, int(workers)) if kind == "ray" else ExitStack():  # one Ray for all runs
        for tensors_path, workload in commands.runs():
            run(commands, tensors_path, workload, pool)


if __name__ == "__main__":
    main(*sys.argv[1:])
