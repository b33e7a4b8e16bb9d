"""Decides which runs of a sweep may be on this machine at the same time, and which GPUs each one gets."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Protocol

from fedsim.core.process.gpus import visible_gpus
from fedsim.pool.job import job_address
from fedsim.sweeps.forking.gpus import GpuAccess, GpuShares, gpus_of_ray_run


class Settings(Protocol):
    """The settings of a run."""

    @property
    def values(self) -> Mapping[str, Any]:
        """Its configuration as plain values."""

    @property
    def choices(self) -> Mapping[str, str]:
        """The name of its choice in each group."""


class Named(Settings, Protocol):
    """A run of a sweep."""

    @property
    def name(self) -> str:
        """A name that no other run has."""


def device_of(run: Settings) -> str:
    """Return the device that a run needs of this machine. A cluster assigns GPUs to its workers itself."""
    device = str(run.values["pool"].get("device", "cpu"))
    if device == "cuda" and run.choices["pool"] == "ray" and (run.values["pool"].get("address") or job_address()):
        return "cpu"
    return device


def default_processes(runs: Collection[Settings], cores: int) -> int:
    """Return how many runs are made at a time without ``--jobs``, if the GPUs have room for them."""
    if any(each.choices["pool"] != "inline" for each in runs):
        return 1
    threads: int = max((each.values["pool"].get("threads") or 1 for each in runs), default=1)
    return max(1, cores // threads)


class Places:
    """The GPUs of the waiting ``runs``, of which the user wants ``processes`` at a time; None for the default."""

    def __init__(self, runs: Collection[Named], processes: int | None) -> None:
        at_once = min(processes or 1, len(runs))  # by default, runs with workers start one at a time
        with_ray = [each for each in runs if each.choices["pool"] == "ray" and device_of(each) == "cuda"]
        gpus = len(visible_gpus()) if with_ray else 0
        self._counts = {each.name: gpus_of_ray_run(each.values["pool"], gpus, at_once) for each in with_ray}
        """How many GPUs each run gets that starts a Ray on GPUs, by name. Other runs get one at most."""
        widest = max(self._counts.values(), default=1)
        self._gpus = GpuShares({device_of(each) for each in runs}, processes, widest)

    def has_room(self, run: Named) -> bool:
        """Return whether the GPUs allow a run to start."""
        return self._gpus.has_room(device_of(run), self._counts.get(run.name, 1))

    def take(self, run: Named) -> GpuAccess:
        """Give a run that starts its GPUs, and return how it reaches them."""
        self._gpus.take(run.name, device_of(run), self._counts.get(run.name, 1))
        return self._gpus.access(run.name, starts_ray=run.name in self._counts)

    def release(self, run: Named) -> None:
        """Note that a run has ended."""
        self._gpus.release(run.name)
