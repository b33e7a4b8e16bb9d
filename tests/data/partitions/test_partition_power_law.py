"""The pathological partition with parts of unequal size."""

from __future__ import annotations

import numpy as np
import pytest
from support.spreads import balanced, counted

from fedsim.core.errors import ConfigError
from fedsim.data.partitions import Pathological


def test_parts_beyond_the_minimum_are_log_normal() -> None:
    counts = counted(Pathological(2, "deterministic", sigma=0.5, minimum=20), balanced(120_000), 1000)
    assert counts.sum() == 120_000
    assert np.array_equal(counts > 0, counted(Pathological(2, "deterministic"), balanced(120_000), 1000) > 0)
    assert np.log(counts[counts > 0] - 20).std() == pytest.approx(0.5, rel=0.05)


def test_the_minimum_holds_with_the_largest_sigma_and_an_unused_class() -> None:
    counts = counted(Pathological(2, "deterministic", sigma=10, minimum=5), balanced(1000), 4)
    assert (counts[counts > 0].min(), np.count_nonzero(counts), counts.sum()) == (5, 8, 500)


def test_a_minimum_that_the_classes_cannot_give_is_named() -> None:
    with pytest.raises(ConfigError, match=r"or lower partition\.minimum=51$"):
        counted(Pathological(2, "deterministic", sigma=1, minimum=51), balanced(1000), 10)
