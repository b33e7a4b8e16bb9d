"""Runs pilots in the processes in which the launcher would make their runs.

As many run at a time as in the real command, with the same shares of cores and GPUs, so they slow each other down in
the same way. If there are fewer pilots, copies take the free places.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from multiprocessing import connection
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from typing_extensions import override

from fedsim.configuration.deriving import Composed
from fedsim.core.errors import FedsimError
from fedsim.core.messages.repeats import run_warnings
from fedsim.core.process import cores
from fedsim.core.process.processes import Process, without_main_script
from fedsim.runs.estimates.pilot import Pilot
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.monitoring.progress import LiveProgress
from fedsim.runs.provenance.code.fixed_values import working_for
from fedsim.runs.simulate import Observer, simulate
from fedsim.sweeps.forking.hydra_config import LazyConfig
from fedsim.sweeps.forking.places import Places, default_processes
from fedsim.sweeps.forking.run_process import IdleProcesses, Job, needs_own_process
from fedsim.sweeps.one_run.failures import Failure
from fedsim.sweeps.one_run.members import MemberRunner
from fedsim.sweeps.one_run.shared_data import with_shared_data
from fedsim.sweeps.one_run.temporary import temporary_folder


class PlannedPilot(NamedTuple):
    """The settings of a pilot, the label of its method, and how long it measures."""

    method: str
    settings: Composed
    seconds: float


class _Placed(NamedTuple):
    """A pilot or a copy of it, as :class:`Places` needs it."""

    name: str
    values: dict[str, Any]
    choices: dict[str, str]
    number: int


@dataclass
class PilotRunner(MemberRunner):
    """Makes the pilot of a run, and writes its costs to the file ``path``."""

    seconds: float = 0.0

    @override
    @run_warnings()
    def run(
        self, values: Mapping[str, Any], choices: Mapping[str, str], path: Path, observer: Observer | None = None,
        is_search: bool = False,
    ) -> None:  # fmt: skip
        self.adopt_program()
        if not needs_own_process(values):  # such runs usually get a process in which another has made the imports
            with with_shared_data(assembly := self.assembly(values, choices, path)):
                assembly.prepare()
        pilot = Pilot(self.seconds)
        with with_shared_data(assembly := self.assembly(values, choices, path)), working_for(self.values):
            cost = pilot.run(simulate, assembly.arguments())
        path.write_text(json.dumps(cost))


def runs_at_once(settings: Sequence[Composed], jobs: int | None, most: int) -> int:
    """Return how many runs with these settings the launcher would make at a time, if it had ``most``."""
    count = min(most, jobs or default_processes(settings, cores()))
    wave = _wave(settings, range(len(settings)), count)
    places = Places(wave, jobs)
    return len([places.take(each) for each in wave if places.has_room(each)])


def _wave(settings: Sequence[Composed], numbers: Sequence[int], count: int) -> list[_Placed]:
    """Return the first ``count`` pilots with these numbers, which are repeated if there are fewer."""
    chosen = enumerate(islice(cycle(numbers), count))
    return [_Placed(str(place), settings[each].values, settings[each].choices, each) for place, each in chosen]


def run_pilots(pilots: Sequence[PlannedPilot], at_once: int, jobs: int | None) -> list[RunCost]:
    """Return the costs that some pilots find, with ``at_once`` at a time. ``jobs`` is the flag of this name.

    Raises:
        FedsimError: if a pilot fails, as its run would.
    """
    costs: dict[int, list[RunCost]] = {}
    with temporary_folder("fedsim-pilots-") as folder, without_main_script(), LiveProgress("estimate") as progress:
        while waiting := [number for number in range(len(pilots)) if number not in costs]:
            progress.show(len(costs) / len(pilots), f"pilot {len(costs) + 1} of {len(pilots)}")
            wave = _wave([each.settings for each in pilots], waiting, at_once)
            for number, cost in _run_together(wave, pilots, folder, jobs):
                costs.setdefault(number, []).append(cost)
    return [RunCost.mean(costs[number]) for number in range(len(pilots))]


def _run_together(
    wave: Sequence[_Placed], pilots: Sequence[PlannedPilot], folder: Path, jobs: int | None
) -> list[tuple[int, RunCost]]:
    """Run those pilots of a wave for which the GPUs have room, and return the number and the costs of each."""
    places, processes, started = Places(wave, jobs), IdleProcesses(), {}
    try:
        for each in filter(places.has_room, wave):
            pilot, path = pilots[each.number], folder / each.name
            path.unlink(missing_ok=True)
            runner = PilotRunner(seconds=pilot.seconds)
            job = Job(runner, path, each.values, each.choices, cores() // len(wave), places.take(each))
            # With its configuration, a job is the last one of its process.
            job = job._replace(config=LazyConfig(pilot.settings.config, folder, each.name))
            process, pipe = processes.process_for(job, lambda: False)
            started[pipe] = process, each
        _wait({pipe: (process, pilots[each.number].method) for pipe, (process, each) in started.items()})
    finally:
        for pipe, (process, _) in started.items():
            if process.is_alive():
                process.terminate()
            process.join()
            processes.release(process, pipe)
    return [(each.number, RunCost(*json.loads((folder / each.name).read_text()))) for _, each in started.values()]


def _wait(running: dict[Connection, tuple[Process, str]]) -> None:
    """Wait until all processes have exited, given each with its method, by its pipe. Their output is discarded."""
    failures: dict[Connection, Failure] = {}
    while running:
        connection.wait([each for pipe, (process, _) in running.items() for each in (process.sentinel, pipe)], 1.0)
        for pipe, (process, method) in list(running.items()):
            has_exited = not process.is_alive()  # checked before the messages, so that none is missed
            with contextlib.suppress(EOFError, OSError):
                while pipe.poll():
                    message_type, *content = pipe.recv()
                    if message_type == "failure":
                        failures[pipe] = content[0]
            if has_exited and process.exitcode:
                failure = failures.get(pipe) or Failure.of_exit(process.exitcode)
                sys.stderr.write(failure.frames)
                raise FedsimError(f"{method}: its pilot has failed: {failure.message}")
            if has_exited:
                del running[pipe]
