"""Decides how many workers fit on Ray's GPUs, and which GPU each worker gets.

Ray never splits a fraction over two GPUs, and fills one GPU with fractions before it takes the next.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.process.gpus import VISIBLE, numbered_gpus
from fedsim.pool.connection import KEEP_VISIBLE_GPUS, in_time, own_node

STEPS_PER_GPU = 10_000
"""Ray counts GPUs in steps of 0.0001, and rounds down."""

Resources = Mapping[str, float]
"""The resources of a node or of a cluster, such as ``{"CPU": 8, "GPU": 1}``."""


def share_for(processes: int) -> float:
    """Return the largest fraction of a GPU that fits on it this many times."""
    return (STEPS_PER_GPU // processes) / STEPS_PER_GPU


def workers_on(gpus: int, reserved: float) -> int:
    """Return how many workers fit on the GPUs of one node, if each reserves ``reserved`` > 0."""
    if reserved >= 1:
        return gpus // int(reserved)
    return gpus * (STEPS_PER_GPU // int(reserved * STEPS_PER_GPU))


def gpus_for(workers: int, reserved: float) -> int:
    """Return how many GPUs the workers need, if each reserves ``reserved``."""
    if not reserved or reserved >= 1:
        return workers * int(reserved)
    return math.ceil(workers / workers_on(1, reserved))


def room_for_workers(nodes: Sequence[Resources], reserved: float) -> int:
    """Return how many workers the nodes can run, if each reserves a core and ``reserved`` GPUs."""
    if not reserved:
        return sum(int(node.get("CPU", 0)) for node in nodes)
    return sum(min(int(node.get("CPU", 0)), workers_on(int(node.get("GPU", 0)), reserved)) for node in nodes)


def usable_gpus(nodes: Sequence[Resources]) -> int:
    """Return the number of GPUs whose node has a core for them."""
    return room_for_workers(nodes, 1.0)


def resources_of_nodes(ray: Any) -> list[Resources]:
    """Return the resources of each node that is alive."""
    return [node["Resources"] for node in in_time(ray.nodes) if node["Alive"]]


class Placement:
    """Where the workers of a run start. By default, Ray chooses.

    Args:
        ray: the package ray.
        workers: the number of workers.
        reserved: how many GPUs each worker reserves.
    """

    def __init__(self, ray: Any, workers: int, reserved: float) -> None:
        self._ray, self.workers, self.reserved = ray, workers, reserved
        self._strategies: Any = import_module("ray.util.scheduling_strategies")
        self._for_all: dict[str, Any] = {"num_cpus": 1, "num_gpus": reserved}
        self._groups: list[Any] = []
        """Ray's placement groups, each of one whole GPU."""

    def options(self, worker: int) -> dict[str, Any]:
        """Return Ray's options for the actor of the worker with this number."""
        if not self._groups:
            return self._for_all
        group = self._groups[worker % len(self._groups)]
        return self._for_all | {"scheduling_strategy": self._strategies.PlacementGroupSchedulingStrategy(group, 0)}

    def spread_over(self, gpus: int) -> None:
        """Divide the workers among this many GPUs so that their numbers differ by at most one."""
        if self.reserved >= 1 or self.workers >= workers_on(gpus, self.reserved):  # Ray has no choice
            return
        # One group for each GPU, because a group only starts when all of its resources are free.
        for gpu in range(min(gpus, self.workers)):
            cores = len(range(gpu, self.workers, gpus))
            self._groups.append(self._ray.util.placement_group([{"GPU": 1, "CPU": cores}]))

    def use_named_gpu(self, device: str) -> None:
        """Start all workers on a node that has a GPU such as ``cuda:1``: this machine if possible.

        Raises:
            ConfigError: if no node has this GPU, and a core for each worker.
        """
        number, own_gpus = int(device.partition(":")[2]), numbered_gpus()
        variables = dict(KEEP_VISIBLE_GPUS)  # a Ray that already runs does not get the variables of this process
        node = own_node(self._ray)
        if number < len(own_gpus) and self._has_cores(node):
            variables[VISIBLE] = ",".join(own_gpus)  # Ray may have been started with other GPUs, or another order
        else:
            node = self._node_with(device, number)
        on_node = self._strategies.NodeAffinitySchedulingStrategy(node["NodeID"], soft=True)
        self._for_all |= {"runtime_env": {"env_vars": variables}, "scheduling_strategy": on_node}

    def _has_cores(self, node: Mapping[str, Any]) -> bool:
        return bool(node["Resources"].get("CPU", 0) >= self.workers)

    def _node_with(self, device: str, number: int) -> Mapping[str, Any]:
        for node in in_time(self._ray.nodes):
            if node["Alive"] and node["Resources"].get("GPU", 0) > number and self._has_cores(node):
                return node  # type: ignore[no-any-return]
        raise ConfigError(
            f"pool.device={device}: no node of Ray has this GPU, numbered from 0, and {self.workers} CPU for the "
            "workers; name another GPU, or use pool.device=cuda"
        )

    @property
    def holds_resources(self) -> bool:
        """Whether :meth:`release` has anything to do."""
        return bool(self._groups)

    def release(self) -> None:
        """Free the GPUs of :meth:`spread_over`. A Ray that goes on would keep them until this program exits."""
        while self._groups:
            self._ray.util.remove_placement_group(self._groups.pop())
