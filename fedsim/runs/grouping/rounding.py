"""Rounds numbers to the digits that reports and figures show."""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import median_high

from fedsim.runs.grouping.paired import Estimate

NONE = "-"
"""Text for a number that does not exist."""


def rounded(value: float, form: str) -> str:
    """Return a formatted mean. A tie is rounded away from zero, in any unit and for any order of the sum."""
    return format(value * (1 + 1e-13), form)


def decimals_for(value: float, significant: int) -> int:
    """Return the number of decimals that ``value`` needs to be shown with this number of significant digits."""
    if not math.isfinite(value) or value == 0:
        return 0
    return min(9, max(0, significant - 1 - math.floor(math.log10(abs(value)))))


def number_text(value: float, sign: str = "") -> str:
    """Return a number with three significant digits, or all digits before the point."""
    short = rounded(value, f"{sign}.3g")
    if value and not 1e-3 <= abs(value) < 1e6:
        return short
    return rounded(value, f"{sign}.{decimals_for(float(short), 3)}f")


def ratio_texts(value: float, low: float, high: float) -> list[str]:
    """Return a ratio and the ends of its interval. If that excludes 1, the ratio is not rounded to 1."""
    decimals = 2
    if (low > 1 or high < 1) and 1e-6 < abs(value - 1) < 0.005:
        decimals = decimals_for(value - 1, 2)
    return [f"{each:.{decimals}f}" if 0.0995 <= each < 9.995 else number_text(each) for each in (value, low, high)]


def _half_width(value: float, low: float, high: float) -> float:
    """Return the distance to the nearer end of an interval; 0 without an end, or if it is only a rounding error."""
    half = min((abs(end - value) for end in (low, high) if math.isfinite(end)), default=0.0)
    return half if half > 1e-9 * abs(value) else 0.0


def interval_decimals(estimates: Iterable[Estimate], default: int, scale: float = 1.0) -> int:
    """Return at most 6 decimals, for two digits of the median half-width times ``scale``; ``default`` without one."""
    halves = [scale * half for each in estimates if (half := _half_width(each.value, each.low, each.high))]
    return min(6, decimals_for(median_high(halves), 2)) if halves else default


def difference_texts(value: float, low: float, high: float, in_points: bool = False) -> list[str]:
    """Return a difference and the ends of its interval with signs, and with two digits of the interval's half-width.

    Points have at least one decimal. An end is not rounded to 0, which would hide on which side it is.
    """
    numbers, half = (value, low, high), _half_width(value, low, high)
    if not in_points and not 1e-5 <= half < 1e6:
        return [number_text(each, "+") for each in numbers]
    decimals = max(int(in_points), interval_decimals([Estimate(*numbers)], default=1))
    ends = [abs(end) for end in ((low, high) if half else (value,)) if abs(end) > 1e-9]
    decimals = max(decimals, *(min(decimals + 2, decimals_for(2 * end, 1)) for end in ends), 0)
    return [rounded(each, f"+.{decimals}f") for each in numbers]
