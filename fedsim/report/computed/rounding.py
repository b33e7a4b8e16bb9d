"""Rounds numbers to the digits that a report shows."""

from __future__ import annotations

import math

__all__: list[str] = []


NONE = "-"
"""Text for a number that does not exist."""


def rounded(value: float, form: str) -> str:
    """Return a formatted mean. A tie is rounded away from zero, in any unit and for any order of the sum."""
    return format(value * (1 + 1e-13), form)


def _decimals(value: float, significant: int) -> int:
    """Return the number of decimals that ``value`` needs to be shown with this number of significant digits."""
    if not math.isfinite(value) or value == 0:
        return 0
    return min(9, max(0, significant - 1 - math.floor(math.log10(abs(value)))))


def number_text(value: float, sign: str = "") -> str:
    """Return a number with three significant digits, or all digits before the point."""
    short = rounded(value, f"{sign}.3g")
    if value and not 1e-3 <= abs(value) < 1e6:
        return short
    return rounded(value, f"{sign}.{_decimals(float(short), 3)}f")


def ratio_texts(value: float, low: float, high: float) -> list[str]:
    """Return a ratio and the ends of its interval. If that excludes 1, the ratio is not rounded to 1."""
    decimals = 2
    if (low > 1 or high < 1) and 1e-6 < abs(value - 1) < 0.005:
        decimals = _decimals(value - 1, 2)
    return [f"{each:.{decimals}f}" if 0.0995 <= each < 9.995 else number_text(each) for each in (value, low, high)]


def difference_texts(value: float, low: float, high: float, in_points: bool = False) -> list[str]:
    """Return a difference and the ends of its interval with signs, and with two digits of the interval's half-width.

    Points have at least one decimal. An end is not rounded to 0, which would hide on which side it is.
    """
    numbers = value, low, high
    half = min((abs(end - value) for end in (low, high) if math.isfinite(end)), default=0.0)
    has_width = half > 1e-9 * abs(value)
    if not in_points and not (has_width and 1e-5 <= half < 1e6):
        return [number_text(each, "+") for each in numbers]
    decimals = max(int(in_points), min(6, _decimals(half, 2))) if has_width else 1
    ends = [abs(end) for end in ((low, high) if has_width else (value,)) if abs(end) > 1e-9]
    decimals = max(decimals, *(min(decimals + 2, _decimals(2 * end, 1)) for end in ends), 0)
    return [rounded(each, f"+.{decimals}f") for each in numbers]
