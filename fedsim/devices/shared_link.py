"""A link of limited capacity that transfers share, with max-min fair rates.

A **flow** is a transfer while its bytes are on the link. Its *cap* ``c_i`` is the rate that it has without this link.
On a link of capacity ``C`` it has the rate ``min(c_i, L)``, where the *level* ``L`` makes the rates sum to ``C``. If
the caps sum to at most ``C``, each flow has its cap. This is the model CM02 of SimGrid for one link.

All flows at the level advance together, so one counter holds their progress. A flow that starts or ends therefore only
touches the flows whose caps the level passes. All numbers are integers of any size. So the order of flows has no
effect, and a flow that keeps its cap takes exactly the time that it takes without this link.
"""

from __future__ import annotations

from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Any

from fedsim.core.event_queue import NS

_UNIT = 2**64
"""Rates are in ``1 / _UNIT`` bytes per nanosecond, so that one byte in the longest duration has a rate above 0."""

_WAITING, _CAPPED, _LEVEL = range(3)


@dataclass(slots=True, eq=False)
class Flow:
    """A transfer on a :class:`SharedLink`."""

    link: SharedLink
    owner: Any
    """The task or message that the bytes belong to."""
    cap: int
    start: int
    """When the first byte is sent (ns)."""
    mark: int
    """The remaining work, plus the work that a flow of its group has done since time 0."""
    group: int = _WAITING
    entry: int = -1
    """Number of its entries in the heaps; entries with another number are outdated."""


class _Heap:
    """Flows in ascending order of a key. A flow leaves all heaps when its ``entry`` changes."""

    def __init__(self) -> None:
        self._entries: list[tuple[int, int, Flow]] = []
        self._clean_at = 64

    def push(self, key: int, flow: Flow) -> None:
        if len(self._entries) >= self._clean_at:  # outdated entries with large keys would never reach the top
            self._entries = [each for each in self._entries if each[1] == each[2].entry]
            heapify(self._entries)
            self._clean_at = 2 * len(self._entries) + 64
        heappush(self._entries, (key, flow.entry, flow))

    def first(self) -> Flow | None:
        entries = self._entries
        while entries:
            _, entry, flow = entries[0]
            if entry == flow.entry:
                return flow
            heappop(entries)
        return None


class SharedLink:
    """One direction of a link.

    Call :meth:`advance` with each result of :meth:`next_time`. The argument ``now`` of the other methods must be
    between the last of these times and the next one.

    Args:
        bytes_per_second: the capacity.
    """

    def __init__(self, bytes_per_second: float) -> None:
        numerator, denominator = bytes_per_second.as_integer_ratio()
        self._capacity = -(-numerator * _UNIT // (denominator * NS))
        self._allowed = self._capacity
        """The capacity that other links leave to this one, see :class:`LinkTree`."""
        self._demand = 0
        """The sum of the caps of the flows that have started."""
        self._now = 0
        self._free = self._capacity
        """The allowed capacity less the rates of the flows that have their caps."""
        self._sharing = 0
        """Number of flows at the level."""
        self._served = 0
        """The work that a flow at the level has done since time 0."""
        self._entries = 0
        self._waiting_by_start = _Heap()
        self._capped_by_end, self._capped_by_largest_cap = _Heap(), _Heap()
        self._level_by_end, self._level_by_cap = _Heap(), _Heap()

    def shortest(self, nbytes: int) -> int:
        """Return the time that ``nbytes`` take with the whole capacity (ns)."""
        return _nearest(nbytes * _UNIT, self._capacity)

    def add(self, owner: Any, nbytes: int, duration: int, start: int, end: int) -> Flow:
        """Add a flow.

        Args:
            owner: any object.
            nbytes: size of the whole transfer, above 0.
            duration: time that the whole transfer takes at its cap (ns), above 0.
            start: when the flow starts (ns).
            end: when it would end at its cap (ns). This is before ``start + duration`` if a part was sent earlier.
        """
        cap = nbytes * _UNIT // duration
        flow = Flow(self, owner, cap, start, cap * (end - start), entry=self._new_entry())
        self._waiting_by_start.push(start, flow)
        return flow

    def flows(self) -> list[Flow]:
        """Return all flows that the link refers to. Some may have ended, and some occur twice."""
        return [flow for heap in vars(self).values() if isinstance(heap, _Heap) for _, _, flow in heap._entries]

    def remove(self, flow: Flow, now: int) -> None:
        """Remove a flow that has not ended."""
        self._move_to(now)
        self._leave(flow)

    def earliest_end(self, flow: Flow, now: int) -> int:
        """Return when a flow would end if it had its cap from now on (ns)."""
        if flow.group == _WAITING:
            return flow.start + flow.mark // flow.cap
        return now + max(1, _nearest(self._left(flow, now), flow.cap))

    def next_time(self) -> int | None:
        """Return when the next flow starts or ends (ns); None without flows."""
        self._share()
        waiting, times = self._waiting_by_start.first(), []
        if waiting is not None:
            times.append(waiting.start)
        for flow in (self._capped_by_end.first(), self._level_by_end.first()):
            if flow is not None:
                times.append(self._now + max(1, _nearest(self._left(flow, self._now), self._rate(flow))))
        return min(times, default=None)

    def advance(self, now: int) -> list[Flow]:
        """End and start the flows that are due now, and return those that have ended."""
        ended: list[Flow] = []
        if now > self._now:
            self._move_to(now)
            level = self._level()  # as it was until now, before flows leave
            while (flow := self._level_by_end.first()) is not None and 2 * (flow.mark - self._served) < level:
                self._leave(flow)
                ended.append(flow)
            while (flow := self._capped_by_end.first()) is not None and _nearest(flow.mark, flow.cap) <= now:
                self._leave(flow)
                ended.append(flow)
        while (flow := self._waiting_by_start.first()) is not None and flow.start <= now:
            largest = self._capped_by_largest_cap.first()
            self._join(flow, _CAPPED if largest is not None and flow.cap < largest.cap else _LEVEL)
        return ended

    def _share(self) -> None:
        """Move flows between the groups, until exactly those whose caps are above the level are at the level."""
        while (flow := self._capped_by_largest_cap.first()) is not None and flow.cap * self._sharing > self._free:
            self._join(flow, _LEVEL)
        while (flow := self._level_by_cap.first()) is not None and flow.cap * self._sharing <= self._free:
            self._join(flow, _CAPPED)

    def _join(self, flow: Flow, group: int) -> None:
        left = self._left(flow, self._now)
        self._leave(flow)
        flow.group, flow.entry = group, self._new_entry()
        self._demand += flow.cap
        if group == _CAPPED:
            flow.mark = left + flow.cap * self._now
            self._free -= flow.cap
            self._capped_by_end.push(_nearest(flow.mark, flow.cap), flow)
            self._capped_by_largest_cap.push(-flow.cap, flow)
        else:
            flow.mark = left + self._served
            self._sharing += 1
            self._level_by_end.push(flow.mark, flow)
            self._level_by_cap.push(flow.cap, flow)

    def _leave(self, flow: Flow) -> None:
        flow.entry = -1
        if flow.group != _WAITING:
            self._demand -= flow.cap
        if flow.group == _CAPPED:
            self._free += flow.cap
        elif flow.group == _LEVEL:
            self._sharing -= 1

    def _move_to(self, now: int) -> None:
        self._served += self._level() * (now - self._now)
        self._now = now

    def _level(self) -> int:
        return max(1, self._free // self._sharing) if self._sharing else 0

    def _rate(self, flow: Flow) -> int:
        return flow.cap if flow.group == _CAPPED else self._level()

    def _left(self, flow: Flow, now: int) -> int:
        """Return the work that a flow still has to do, which is its bytes times ``_UNIT``."""
        if flow.group == _LEVEL:
            return flow.mark - self._served - self._level() * (now - self._now)
        return flow.mark - flow.cap * now if flow.group == _CAPPED else flow.mark

    def _new_entry(self) -> int:
        self._entries += 1
        return self._entries


class LinkTree:
    """One direction of the links of several edges, and of the server's link, which all of them lead through.

    The edges share the server's link as flows share a link: the cap of an edge is its own capacity, or the sum of its
    flows' caps if that is less. Its flows then share what it gets. Flows are added to :attr:`branches`.

    Args:
        count: number of edges.
        each: capacity of an edge's link (bytes per second).
        total: capacity of the server's link; None for no limit.
    """

    def __init__(self, count: int, each: float, total: float | None) -> None:
        self.branches = [SharedLink(each if total is None else min(each, total)) for _ in range(count)]
        self._total = None if total is None else SharedLink(total)._capacity

    def next_time(self) -> int | None:
        """Return when the next flow starts or ends (ns); None without flows."""
        if self._total is not None:
            self._share(self._total)
        return min((time for link in self.branches if (time := link.next_time()) is not None), default=None)

    def advance(self, now: int) -> list[Flow]:
        """End and start the flows that are due now, and return those that have ended."""
        return [flow for link in self.branches for flow in link.advance(now)]

    def _share(self, free: int) -> None:
        now = max(link._now for link in self.branches)  # a flow may have been removed since the last advance
        level, count = None, len(self.branches)
        for link in sorted(self.branches, key=lambda link: link._demand):
            demand = min(link._demand, link._capacity)
            if level is None and demand * count > free:
                level = max(1, free // count)
            free, count, allowed = free - demand, count - 1, level or link._capacity
            link._move_to(now)
            link._free, link._allowed = link._free + allowed - link._allowed, allowed


def _nearest(numerator: int, denominator: int) -> int:
    """Return the whole number that is nearest to a fraction."""
    return (2 * numerator + denominator) // (2 * denominator)
