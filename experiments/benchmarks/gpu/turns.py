"""Times the rounds of one run of fedsim. Between them, its rivals train the same tasks in the same process."""

from __future__ import annotations

import cProfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from experiments.benchmarks.gpu.loops import FedAvgLoop, Task
from fedsim.simulation.engine import Simulation

Rounds = Sequence[Sequence[Task]]

ATTENTION = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH, SDPBackend.CUDNN_ATTENTION]

WARM_UP_TASKS = [[Task(client, steps=3, lr=0.001) for client in (0, 1)]]
"""Enough for a rival to load its kernels, and for cuDNN to choose its algorithms."""


def clock(device: str) -> float:
    """Return the real time in seconds, after the device has finished its queued work."""
    if device != "cpu":
        torch.cuda.synchronize(device)
    return time.perf_counter()


@contextmanager
def flags_of_a_script() -> Iterator[None]:
    """Within the block, let torch choose its fastest algorithms, regardless of what fedsim has set for its run."""
    cudnn: Any = torch.backends.cudnn
    with ExitStack() as restore:
        restore.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        torch.set_deterministic_debug_mode("default")
        for name, value in (("benchmark", True), ("deterministic", False)):
            restore.callback(setattr, cudnn, name, getattr(cudnn, name))
            setattr(cudnn, name, value)
        restore.enter_context(sdpa_kernel(ATTENTION))
        yield


class Rival(Protocol):
    """A program with which fedsim is compared."""

    def seconds_for(self, rounds: Rounds) -> float:
        """Train these rounds, and return how long they took."""


class TimedLoop(NamedTuple):
    """A plain loop as a rival."""

    loop: FedAvgLoop

    def seconds_for(self, rounds: Rounds) -> float:
        """Train these rounds, and return how long they took."""
        began = clock(self.loop.batches.device)
        for tasks in rounds:
            self.loop.round(tasks)
        return clock(self.loop.batches.device) - began


@dataclass(frozen=True)
class Plan:
    """How many rounds are made.

    Attributes:
        warm_up: rounds of fedsim before the first turn. With 0, the rivals do not warm up either.
        turns: how often each side is timed.
        rounds: fewest rounds in a turn.
    """

    warm_up: int = 1
    turns: int = 2
    rounds: int = 1


class Turn(NamedTuple):
    """The work of one turn, and the seconds that ``fedsim`` and each rival took for it."""

    rounds: int
    steps: int
    seconds: Mapping[str, float]


@dataclass
class Timings:
    """The measurements of one run.

    Attributes:
        turns: the timed turns.
        how_trained: the pool's text on how it trains the clients, at the end of the run.
        peak_bytes: most memory that torch has reserved on the GPU, without the rivals' data, models and states.
    """

    turns: list[Turn] = field(default_factory=list)
    peak_bytes: int = 0
    how_trained: str = ""

    @property
    def rivals(self) -> list[str]:
        """Names of the other sides."""
        return [name for name in self.turns[0].seconds if name != "fedsim"]

    @property
    def rounds(self) -> int:
        """Number of timed rounds."""
        return sum(turn.rounds for turn in self.turns)

    @property
    def steps(self) -> int:
        """Number of timed local steps."""
        return sum(turn.steps for turn in self.turns)

    def seconds(self, name: str = "fedsim") -> float:
        """Return the time of one side in all turns."""
        return sum(turn.seconds[name] for turn in self.turns)


class Turns:
    """An observer that times fedsim's rounds, gives each rival its turns, and then stops the run.

    Args:
        plan: the numbers of rounds.
        device: where all sides train.
        rivals: by name, a function that makes the rival from the run's prepared problem.
        profile: is enabled during fedsim's turns; None for no profile.
    """

    works_on_any_device = True  # otherwise this observer would keep the server in main memory

    def __init__(
        self, plan: Plan, device: str, rivals: Mapping[str, Callable[[Any], Rival]],
        profile: cProfile.Profile | None = None,
    ) -> None:  # fmt: skip
        self.plan, self.device, self._makers, self._profile = plan, device, rivals, profile
        self.rivals: dict[str, Rival] = {}
        self.timings = Timings()
        self._trained: dict[int, list[Task]] = {}
        """The tasks of this turn, by the number of rounds that had ended before they were trained."""
        self._round = self._first_round = self._rivals_bytes = 0
        self._began: float | None = None

    def begin(self, sim: Simulation) -> None:
        """Prepare the rivals before fedsim's first step."""
        self._note_tasks_of(sim.pool)
        before = self._reserved_bytes()
        # cuDNN keeps its first choice for a shape. After fedsim, a rival could get choices that were not autotuned.
        with flags_of_a_script():
            self.rivals = {name: make(sim.problem) for name, make in self._makers.items()}
            if self.plan.warm_up:
                for rival in self.rivals.values():
                    rival.seconds_for(WARM_UP_TASKS)
        self._rivals_bytes = self._reserved_bytes() - before
        if self._has_memory_statistics:
            torch.cuda.reset_peak_memory_stats(self.device)
        if not self.plan.warm_up:
            self._begin_turn()

    def __call__(self, sim: Simulation) -> None:
        """After an instant, end the warm-up or the turn if it has its rounds."""
        self._round = sim.round
        if self._began is None:
            if sim.round >= self.plan.warm_up:
                self._begin_turn()
        elif self._trained and sim.round >= self._first_round + self.plan.rounds:
            self._end_turn(clock(self.device) - self._began)
            if len(self.timings.turns) < self.plan.turns:
                self._begin_turn()
            else:
                self._finish(sim)

    def _note_tasks_of(self, pool: Any) -> None:
        """Record what the pool trains. The table of events would miss tasks that are trained before they are due."""
        submit = pool.submit

        def noting_submit(tasks: Sequence[Any]) -> None:
            noted = self._trained.setdefault(self._round, [])
            noted += [Task(int(task.client), int(task.steps), float(task.lr)) for task in tasks]
            submit(tasks)

        pool.submit = noting_submit

    def _begin_turn(self) -> None:
        self._trained, self._first_round = {}, self._round
        self._began = clock(self.device)
        if self._profile is not None:
            self._profile.enable()

    def _end_turn(self, own_seconds: float) -> None:
        if self._profile is not None:
            self._profile.disable()
        rounds = list(self._trained.values())
        with flags_of_a_script():
            seconds = {name: rival.seconds_for(rounds) for name, rival in self.rivals.items()}
        steps = sum(task.steps for tasks in rounds for task in tasks)
        turn = Turn(self._round - self._first_round, steps, {"fedsim": own_seconds, **seconds})
        self.timings.turns.append(turn)

    def _finish(self, sim: Simulation) -> None:
        self.timings.how_trained = sim.pool.how_trained
        if self._has_memory_statistics:
            self.timings.peak_bytes = torch.cuda.max_memory_reserved(self.device) - self._rivals_bytes
        sim.stop("measured")

    @property
    def _has_memory_statistics(self) -> bool:
        return self.device != "cpu" and torch.cuda.is_initialized()

    def _reserved_bytes(self) -> int:
        """Return the memory that torch cannot give back to the GPU."""
        if not self._has_memory_statistics:
            return 0
        torch.cuda.empty_cache()
        return torch.cuda.memory_reserved(self.device)
