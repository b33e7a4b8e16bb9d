"""Max-min fair rates on one link, against exact fractions."""

import random
from fractions import Fraction

import pytest
from support.fair_link import exact_ends

from fedsim.core.event_queue import NS
from fedsim.devices.shared_link import SharedLink

MB = 10**6


def ends_on_link(capacity, flows):
    """Return when flows of (start in ns, bytes, duration at the cap in ns) end."""
    link, ends = SharedLink(float(capacity)), {}
    for number, (start, nbytes, duration) in enumerate(flows):
        link.add(number, nbytes, duration, start, start + duration)
    while (now := link.next_time()) is not None:
        ends |= {flow.owner: now for flow in link.advance(now)}
    return [ends[number] for number in range(len(flows))]


@pytest.mark.parametrize(
    ("flows", "seconds"),
    [
        ([(0, 6, 2), (0, 4, 8), (0, 16, 8)], [3, 1, 2.5]),
        ([(0, 6, 2), (0, 4, 8), (0, 16, 8), (1.5, 2, 8)], [3, 1, 2.75, 2]),
        ([(0, 1, 0.5)] * 100, [10] * 100),
    ],
)
def test_ends_computed_by_hand(flows, seconds):
    flows = [(round(start * NS), size * MB, round(size / cap * NS)) for start, size, cap in flows]
    assert ends_on_link(10 * MB, flows) == [each * NS for each in seconds]


@pytest.mark.parametrize("seed", range(40))
def test_random_flows_end_as_with_exact_fractions_in_any_order(seed):
    draw = random.Random(seed)
    flows = [
        (draw.choice([0, NS, draw.randrange(3 * NS)]), draw.randrange(1, 4 * MB), draw.randrange(NS // 10, 2 * NS))
        for _ in range(draw.randrange(1, 25))
    ]
    flows += flows[: seed % 4]  # equal caps
    capacity = draw.randrange(MB, 30 * MB)
    ends = ends_on_link(capacity, flows)
    exact = exact_ends(Fraction(capacity, NS), [(start, size, Fraction(size, alone)) for start, size, alone in flows])
    # Each end is rounded to a nanosecond, which moves the ends of the other flows by at most as much.
    assert max(abs(ours - true) for ours, true in zip(ends, exact, strict=True)) <= len(flows) / 2
    assert ends_on_link(capacity, flows[::-1]) == ends[::-1]
    assert ends_on_link(1e12, flows) == [start + alone for start, _, alone in flows]


def test_flows_that_have_ended_are_forgotten():
    link = SharedLink(1e9)
    link.add("long", 10**9, 10**15, 0, 10**15)
    for number in range(2000):  # their caps are smaller, so they stay below the first flow in one heap
        link.add(number, 1, 10**7, number * 10**8, number * 10**8 + 10**7)
        link.advance(link.next_time())
        assert [flow.owner for flow in link.advance(link.next_time())] == [number]
    assert sum(len(each._entries) for each in vars(link).values() if hasattr(each, "first")) < 300
