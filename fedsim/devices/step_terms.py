"""The time that a local rule adds to a step of plain SGD, from the columns that a calibration gives a table."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

TERMS = {name: f"{name}_seconds" for name in ("prox", "momentum", "correction", "clip", "sam", "adam")}
"""The column with the further seconds of a step for each term that nodes time."""

STEP_TIMES = "step_times"
"""The name of these times in a node's description, and under ``pool`` in a manifest."""

MEASURED_RULE, PLAIN = "measured_rule", "sgd"
"""The column that names the terms whose time is part of ``seconds_per_step``, and its text if there are none."""


def rule_name(terms: Collection[str]) -> str:
    """Return a text such as ``momentum+prox``."""
    return "+".join(sorted(terms)) or PLAIN


def extra_seconds(terms: Collection[str], columns: Mapping[str, Any]) -> Any:
    """Return the seconds that terms add to a step of each device. Terms without a column add nothing."""
    timed = {term: columns[TERMS[term]] for term in terms if TERMS.get(term) in columns}
    # Most of a term's time is that of a pass over the weights, and all but an optimizer share one.
    optimizer = timed.pop("adam", 0.0)
    return optimizer + np.max(list(timed.values()), axis=0, initial=0.0)


def untimed(terms: Collection[str], columns: Collection[str]) -> set[str]:
    """Return the terms for which there is no column."""
    return {term for term in terms if TERMS.get(term) not in columns}
