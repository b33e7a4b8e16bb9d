"""Waits for the nodes of a cluster. An autoscaler starts nodes only for workers and tasks that wait for resources."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from fedsim.core.checks import check_number, parse_scalar
from fedsim.core.errors import ConfigError
from fedsim.pool.connection import in_time, is_reachable

logger = logging.getLogger("fedsim")

WAIT_VARIABLE = "FEDSIM_WAIT_SECONDS"

WAIT_SECONDS = 600
"""The default of ``WAIT_VARIABLE``. A cloud takes minutes to start a machine and to load its image."""

LINE_SECONDS = 60.0
"""Time between two lines about the same wait."""


def can_run(node: Mapping[str, Any], gpus: float) -> bool:
    """Return whether an entry of ``ray.nodes()`` is alive and has a core and ``gpus`` GPUs, even if they are in use."""
    resources = node["Resources"]
    return bool(node["Alive"] and resources.get("CPU", 0) >= 1 and resources.get("GPU", 0) >= gpus)


def is_running(node: Mapping[str, Any]) -> bool:
    """Return whether an entry of ``ray.nodes()`` accepts connections. The head notices a dead node much later."""
    return bool(node["Alive"]) and is_reachable((node["NodeManagerAddress"], node["NodeManagerPort"]))


def was_preempted(node: Mapping[str, Any]) -> bool:
    """Return whether an entry of ``ray.nodes()`` has ended after an announced preemption, as by ``ray drain-node``."""
    reasons = import_module("ray.core.generated.common_pb2").NodeDeathInfo
    return bool(node.get("DeathReason") == reasons.AUTOSCALER_DRAIN_PREEMPTED)


class NodeWait:
    """Reports and limits the time during which a cluster has no node with a core and ``gpus`` GPUs.

    Raises:
        ConfigError: if the limit in the environment is wrong.
    """

    def __init__(self, ray: Any, gpus: float) -> None:
        self._ray, self._gpus = ray, gpus
        given = parse_scalar(os.environ.get(WAIT_VARIABLE, WAIT_SECONDS))
        self._limit = check_number(WAIT_VARIABLE, given, minimum=0)
        self.restart()

    def restart(self) -> None:
        """Note that there is such a node, so that the next wait has the whole time."""
        self._since, self._last_line = math.inf, -math.inf

    def has_node(self) -> bool:
        """Return whether there is such a node now.

        Raises:
            ConfigError: if there was none for too long.
            PoolLostError: if the head does not answer.
        """
        if any(can_run(node, self._gpus) for node in in_time(self._ray.nodes)):
            self.restart()
            return True
        now = time.monotonic()
        self._since = min(self._since, now)
        node = "node with 1 CPU" + (f" and {self._gpus:g} GPU" if self._gpus else "")
        if now - self._since >= self._limit:
            other = "use pool.device=cpu, " if self._gpus else ""
            raise ConfigError(
                f"the Ray cluster had no {node} for {self._limit:g} s; add one (see ray status), {other}or wait longer "
                f"with {WAIT_VARIABLE}"
            )
        if now - self._last_line >= LINE_SECONDS:
            self._last_line = now
            logger.warning("waiting for a Ray %s: %.0f of at most %g s", node, now - self._since, self._limit)
        return False
