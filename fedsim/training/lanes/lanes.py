"""Divides the gradients of a stack among lanes, and decides when a lane or a graph is added."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from torch import nn

from fedsim.core.errors import warn_once
from fedsim.core.tensors import cuda_graphs
from fedsim.core.tensors.gpu_memory import gpu_memory
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.training.lanes.lane import Lane, NotCapturedError, Row, Workplace, shape_of

MAX_LANES = 16
"""Half of the streams that torch has for a GPU, so that the user's code keeps some."""

MEMORY_SHARE = 0.25
"""The share of the GPU's free memory that lanes may take. The rest is for stacks, evaluations and the server."""

MISSES = 4
"""A graph is captured for every so many rows that have missed it. A capture and its checks cost about as many calls."""

MAX_GRAPHS = 64
"""The most graphs of a lane, because each takes memory in the driver."""


class _Assignment(NamedTuple):
    row: Row
    shape: Hashable
    lane: Lane


class Lanes:
    """Computes the gradients of a module on a GPU for several clients at once.

    Args:
        flat: the module. It computes the batches that have no graph, and each lane gets a copy.
        is_deterministic: returns whether the GPU has repeated its bits so far.

    Attributes:
        first: the workplace of ``flat``.
        limit: the largest number of lanes.
        lacks_memory: whether the GPU has been full. Each capture then empties torch's cache, which waits for the GPU.
    """

    def __init__(self, flat: FlatModule, is_deterministic: Callable[[], bool]) -> None:
        self.first = Workplace(flat)
        self.limit = MAX_LANES
        if any(isinstance(part, nn.RNNBase) for part in flat.module.modules()):
            self.limit = 1  # the graphs of such layers share a handle of cuDNN, so replays at once might race
        self.lacks_memory = False
        self._is_deterministic = is_deterministic
        self._device = flat.values.device
        self._lanes: list[Lane] = []
        self._latest_count = 0
        """How many lanes there were when the latest was added."""
        self._misses: Counter[Hashable] = Counter()

    def try_out(self, first: Row, second: Row) -> None:
        """Capture one row, check a replay for another, and set ``limit`` by the memory that this has taken.

        Raises:
            NotCapturedError: if the module cannot be replayed.
        """
        shape = shape_of(first)
        if shape is None:
            raise NotCapturedError("a batch has other values than plain tensors")
        if shape_of(second) != shape:  # a random transformation may change it
            second = first._replace(seed=second.seed)
        self.first.call(first)  # libraries wait for the GPU when they set themselves up
        before = gpu_memory(self._device)
        if (lane := self._add_lane()) is None:
            return
        self._run([_Assignment(row, shape, lane) for row in (first, second)], [])
        lane_bytes = max(gpu_memory(self._device).held - before.held, 1)
        self.limit = max(1, int(min(self.limit, MEMORY_SHARE * before.free / lane_bytes)))

    def compute(self, rows: Sequence[Row]) -> None:
        """Write the results of all rows."""
        assignments, others = self._assign(rows)
        done: list[Row] = []
        try:
            self._run(assignments, done)
        except NotCapturedError as error:
            warn_once(f"gradients are no longer replayed as CUDA graphs, which is slower, because {error}")
            self.limit = 0
            others += [each.row for each in assignments[len(done) :]]
        for row in others:
            self.first.call(row)

    def _run(self, assignments: Sequence[_Assignment], done: list[Row]) -> None:
        """Give the lanes their rows, and append each row to ``done`` when it has its results."""
        streams = list(dict.fromkeys(each.lane.stream for each in assignments))
        is_deterministic = self._is_deterministic()
        try:
            with cuda_graphs.GraphStream.forked(streams, self._device) as switch_to:
                for row, shape, lane in assignments:
                    switch_to(lane.stream)
                    if shape in lane.graphs:
                        lane.replay(row, shape, is_deterministic)
                    else:
                        lane.capture(row, shape, self.lacks_memory)
                    done.append(row)
        except BaseException:
            self._release()  # a graph that has failed is deleted, and the others of its stream must go with it
            raise

    def _assign(self, rows: Sequence[Row]) -> tuple[list[_Assignment], list[Row]]:
        """Return the rows that lanes compute, and those for which the module is called."""
        assignments, others = [], []
        load = dict.fromkeys(self._lanes, 0)
        for row in rows:
            shape = shape_of(row)
            lane = None if shape is None else self._lane_for(shape, load)
            if lane is None:
                others.append(row)
            else:
                load[lane] += 1
                assignments.append(_Assignment(row, shape, lane))
        return assignments, others

    def _lane_for(self, shape: Hashable, load: dict[Lane, int]) -> Lane | None:
        """Return the lane for a row, given how many rows each has already; None if a graph is not worth it yet."""
        best = min((lane for lane in load if shape in lane.graphs), key=load.__getitem__, default=None)
        if best is not None and not load[best]:
            return best
        # The row would be computed sooner if a lane with fewer rows had the graph, or a new lane.
        candidates = [lane for lane in load if len(lane.graphs) < MAX_GRAPHS]
        spare = min(candidates, key=lambda lane: (load[lane], len(lane.graphs)), default=None)
        needs_new_lane = len(load) < self.limit and (spare is None or load[spare] > 0)
        if not needs_new_lane and (spare is None or (best is not None and load[best] <= load[spare])):
            return best
        self._misses[shape] += 1
        if self._misses[shape] % MISSES:
            return best
        if needs_new_lane and (new := self._add_lane()) is not None:
            load[new] = 0
            return new
        return spare

    def _add_lane(self) -> Lane | None:
        """Add a lane without graphs, and return it; None if other runs or jobs have all streams."""
        stream = cuda_graphs.GraphStream.unused(self._device)
        if stream is None:
            self.limit = len(self._lanes)
            return None
        self._latest_count = len(self._lanes) + 1
        self._lanes.append(Lane(self.first.flat, stream))
        return self._lanes[-1]

    def shrink(self, to_at_least: int) -> bool:
        """Free the lanes' memory, and allow half as many from now on. Return False if there may be no fewer."""
        if self.limit and not self.lacks_memory:  # even a single lane may fit now, with an empty cache
            self.lacks_memory, to_at_least = True, 1
        elif self.limit <= to_at_least:
            return False
        self.limit = max(min(self._latest_count, self.limit) // 2, to_at_least)
        if not self.limit:
            warn_once("CUDA graphs are not used, which is slower, because they do not fit into the GPU's memory")
        self._release()
        return True

    def _release(self) -> None:
        """Delete all lanes with their graphs."""
        for lane in self._lanes:
            lane.stream.wait()
        self._lanes.clear()
