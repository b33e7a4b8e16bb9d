"""Errors about runs that were stopped from outside. Such a run has not failed, and a later command continues it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from fedsim.core.disk.files import DISK_FULL_ERRORS, shown
from fedsim.core.errors import FedsimError
from fedsim.core.messages.shell import override
from fedsim.runs.provenance.code.fixed_values import OtherValuesError
from fedsim.runs.provenance.program import Change
from fedsim.runs.storage.resuming import ChangedError


class Stop(NamedTuple):
    """Why a run is not complete, in a few words, and whether only a node with another processor can continue it.

    ``values`` are those that it has found in place of the command's.
    """

    reason: str
    needs_processor: bool = False
    values: tuple[Change, ...] = ()


class OtherProcessorError(ChangedError):
    """A stopped run began on another processor, and nothing else has changed. ``changed`` names the differences."""

    def __init__(self, path: Path, changed: str = "") -> None:
        super().__init__(
            f"{path}: began on another processor ({changed}); continue it on a node of that kind (in Slurm: "
            "--constraint), or delete it to start again",
            changed,
        )
        self.stop = Stop(changed, needs_processor=True)


class StoppedError(FedsimError):
    """A command has made all runs that it can, and those in ``stops`` remain. ``out`` is the command's folder."""

    def __init__(self, stops: Mapping[Path, Stop], out: Path) -> None:
        self.stops, self.out = dict(stops), out
        again = f"run the same command again with {override('out', out)} (in Python: out={str(out)!r})"
        paths = [path for path, each in stops.items() if not each.needs_processor]
        if paths:
            reasons = "; ".join(dict.fromkeys(stops[each].reason for each in paths))
            text = f"{_names(paths)}: stopped ({reasons}); to continue, {again}"
        else:
            text = (
                f"{_names(list(stops))}: stopped, and begun on another processor ({next(iter(stops.values())).reason})"
                f"; {again} on a node of that kind (in Slurm: --constraint), or delete these runs to start them again"
            )
        super().__init__(text)

    def __reduce__(self) -> tuple[type[StoppedError], tuple[dict[Path, Stop], Path]]:
        return type(self), (self.stops, self.out)


def _names(paths: list[Path]) -> str:
    return ", ".join(map(shown, paths))


def stop_behind(error: BaseException | None) -> Stop | None:
    """Return the stop that has led to an exception; None if the run has failed."""
    while error is not None:
        if isinstance(error, OtherProcessorError):
            return error.stop
        if isinstance(error, OtherValuesError):
            return Stop(str(error), values=error.args[0])
        if isinstance(error, OSError) and error.errno in DISK_FULL_ERRORS:
            return Stop(error.strerror or "the disk is full")
        error = error.__cause__ or error.__context__
    return None
