"""The numbers in LEAF's files are converted file by file."""

from __future__ import annotations

import json
import tracemalloc

import numpy as np
import pytest

from fedsim.data.files import Leaf


@pytest.mark.parametrize("step", [1, 0.1])
def test_numbers_keep_their_values_and_take_little_memory(tmp_path, step):
    x = step * np.arange(200_000).reshape(50, 10, 400)
    for user, rows in enumerate(x.tolist()):
        (folder := tmp_path / ("train" if user < 40 else "test")).mkdir(exist_ok=True)
        content = {"users": [user], "num_samples": [10], "user_data": {user: {"x": rows, "y": [0, 1] * 5}}}
        (folder / f"{user:02}.json").write_text(json.dumps(content))
    assert np.array_equal(Leaf(str(tmp_path)).load().train_x, x[:40].reshape(-1, 400))
    tracemalloc.start()
    try:
        Leaf(str(tmp_path)).load()
        assert tracemalloc.get_traced_memory()[1] < 1.6 * x.nbytes
    finally:
        tracemalloc.stop()
