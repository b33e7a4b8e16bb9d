"""FedBuff with and without unbiased weights; ``test_unbiased`` has the mean weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from support.unbiased import SECONDS, OneHot, mean_weights

import fedsim
from fedsim.strategies.fedbuff import FedBuff


def test_without_the_weights_fast_clients_count_for_more() -> None:
    """The control: that the test above can fail."""
    equal = FedBuff(OneHot(steps=1), 2, staleness="constant", concurrency=6)
    pace = 1 / np.array(SECONDS)
    np.testing.assert_allclose(mean_weights(equal), pace / pace.sum(), rtol=0.01)


@pytest.mark.parametrize(
    ("settings", "needed"),
    [
        ({}, "staleness=constant, got staleness=polynomial"),
        ({"staleness": "constant", "max_staleness": 3}, "max_staleness=null, got max_staleness=3"),
        ({"staleness": "constant", "concurrency": 5}, "concurrency=null, got concurrency=5"),
    ],
)
def test_unbiased_weights_and_what_would_bias_them_are_refused_together(settings: dict[str, Any], needed: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=needed):
        FedBuff(unbiased=True, **settings)
