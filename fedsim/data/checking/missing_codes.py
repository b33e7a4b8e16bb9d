"""Finds numbers such as -9999 that stand for missing values, and whether ``data.missing`` can remove them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.findings import MISSING_CODES, Findings
from fedsim.data.summary import listed

TOLERANCE = 0.01
"""Undoing the scaling of a column leaves a small error."""


class MissingCodes:
    """Collects the codes in the columns of a table. ``data.missing`` applies to all columns, so each must allow it."""

    def __init__(self, found: Findings) -> None:
        self._found = found
        self._far: dict[int, list[str]] = {}
        self._ordinary: dict[int, list[str]] = {}
        self._in_labels: set[int] = set()
        for code, name in found.codes_in_ids:
            self._ordinary.setdefault(code, []).append(name)

    def add(self, name: str, values: NDArray[Any], is_label: bool = False) -> None:
        """Note the codes in a column of numbers.

        A code is reported if it is repeated, and is the only negative value or further from the others than their
        range. It is an ordinary value within this range, or up to a tenth of it beyond.
        """
        matches = {code: np.abs(values - code) <= TOLERANCE for code in MISSING_CODES}
        counts = {code: int(each.sum()) for code, each in matches.items() if each.any()}
        others = values[~np.any(list(matches.values()), axis=0)]
        if not (counts and len(others)):
            return
        low, high = others.min(), others.max()
        for code, count in counts.items():
            distance = max(low - code, code - high)
            is_far = distance > high - low or code < -TOLERANCE < low
            if not is_far and distance <= (high - low) / 10:
                self._ordinary.setdefault(code, []).append(name)
            elif is_label:
                self._in_labels.add(code)
            elif is_far and count >= 3 and high > low:
                self._far.setdefault(code, []).append(name)

    def findings(self) -> Findings:
        """Return the given findings with a line for each code, and with the codes that ``data.missing`` should have."""
        lines = []
        for code, names in self._far.items():
            if code in self._ordinary:
                remedy = (
                    f"empty these cells, because data.missing would also remove it from {listed(self._ordinary[code])}"
                )
            else:
                remedy = f"set {replace(self._with([code]), unwanted=(), group=None).remedy}"
            lines.append(
                f"{code} is far from the other values of {listed(names)}; if it stands for a missing value, {remedy}"
            )
        found = self._with([code for code in self._far if code not in self._ordinary])
        return replace(found, lines=(*found.lines, *lines))

    def _with(self, codes: list[int]) -> Findings:
        return replace(self._found, codes=tuple(codes), has_coded_labels=not self._in_labels.isdisjoint(codes))
