"""Fills a budget with cases.

A case's price is its seconds times its place among the cases of its test, so that one case of another test comes before
the tenth case of a matrix. Cheap cases alone miss most faults in new code; those near the change find them.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from time_budget.history import Change
from time_budget.times import Case


class Budget(NamedTuple):
    """Recorded seconds of all processes together. What the named steps leave goes to the cases near the change."""

    total: float
    new: float
    pages: float
    cheapest: float


# These leave room for a machine with half the speed of the recorded times, such as a Xeon at 2 GHz.
TEST = Budget(total=165, new=15, pages=20, cheapest=100)
CHECK = Budget(total=1060, new=200, pages=150, cheapest=150)


def select(
    cases: Collection[Case],
    times: Mapping[Case, float],
    budget: Budget,
    change: Change,
    required: Collection[Case] = (),
    of_edited_pages: Collection[Case] = (),
) -> set[Case]:
    """Return the cases to run. The required ones and those without a time run even if they exceed the budget."""
    chosen = {case for case in cases if case in required or case not in times}
    price = _prices([case for case in cases if case in times], times)
    by_price = sorted(price, key=price.__getitem__)
    new = [case for case in by_price if case in change.new_cases]
    pages = [case for case in by_price if case in of_edited_pages]
    near = [case for case in by_price if change.closeness[case.file]]
    near.sort(key=lambda case: price[case] / change.closeness[case.file])

    spent = sum(times[case] for case in by_price if case in chosen)
    steps = [(new, budget.new), (pages, budget.pages), (by_price, budget.cheapest), (near + by_price, budget.total)]
    for candidates, allowed in steps:
        limit = min(spent + allowed, budget.total)
        for case in candidates:
            if case not in chosen and spent + times[case] <= limit:
                chosen.add(case)
                spent += times[case]
    return chosen


def _prices(cases: Iterable[Case], times: Mapping[Case, float]) -> dict[Case, float]:
    places, price = Counter[tuple[str, str]](), {}
    # Many times are equal, and the alphabet would choose one corner of each matrix, and the first folders.
    for case in sorted(cases, key=lambda case: (times[case], zlib.crc32(" ".join(case).encode()), case)):
        places[case.file, case.test] += 1
        price[case] = times[case] * places[case.file, case.test]
    return price
