"""A file that repeats the rows of the files beside it is rejected. Rows that are equal by chance are no copies."""

import numpy as np
import pandas as pd
import pytest

from fedsim.core.errors import ConfigError
from fedsim.data.files import TableFile
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.fitting import Fit, fitting

RANDOM = np.random.default_rng(0)
ROWS = pd.DataFrame({"age": RANDOM.normal(50, 10, 90), "ward": RANDOM.choice(["a", "b"], 90), "label": [0, 1] * 45})
FLAGS = pd.DataFrame(RANDOM.integers(0, 2, (400, 3)), columns=["a", "b", "label"])
LISTS = pd.DataFrame({"pixels": list(RANDOM.random((90, 3))), "label": ROWS.label})


def load(folder, suffix="csv", **frames):
    for name, frame in frames.items():
        getattr(frame, f"to_{suffix}")(folder / f"{name}.{suffix}")
    return TableFile(str(folder), client="file", fill="zero").load()


@pytest.mark.parametrize(
    "pooled",
    [ROWS[:50], ROWS, ROWS[49::-1].reset_index(drop=True).iloc[:, ::-1], ROWS[:50].assign(site="x")],
    ids=["union", "further rows", "other order", "further column"],
)
def test_a_pooled_file_is_rejected(pooled, tmp_path):
    with pytest.raises(ConfigError, match=r"all\.csv repeats all rows of north\.csv, south\.csv; move it"):
        load(tmp_path, all=pooled, north=ROWS[:20], south=ROWS[20:50])


@pytest.mark.parametrize(("rows", "suffix"), [(FLAGS[:90], "csv"), (LISTS, "parquet")], ids=["flags", "lists"])
def test_it_may_have_any_cells_and_the_test_rows(rows, suffix, tmp_path):
    with pytest.raises(ConfigError, match="repeats all rows"):
        load(tmp_path, suffix, all=rows, north=rows[:20], south=rows[20:50], test=rows[50:])


@pytest.mark.parametrize(
    "frames",
    [
        {"a": FLAGS[:360], "b": FLAGS[360:380], "c": FLAGS[380:]},
        {"a": ROWS[:40], "b": ROWS[40:60], "c": ROWS[60:80]},
        {"a": ROWS[:50], "b": ROWS[45:]},
        {"a": ROWS[:50], "b": ROWS[:1]},
        {"a": ROWS[:60], "b": ROWS[:30], "test": ROWS[60:]},
        {"a": ROWS[["age", "label"]], "b": ROWS[["ward", "label"]]},
    ],
    ids=["few values", "sizes add up", "overlap", "one row", "nested", "other columns"],
)
def test_other_sites_are_read(frames, tmp_path):
    assert len(load(tmp_path, **frames).client_names) == len(frames.keys() - {"test"})


def test_a_run_that_has_begun_with_a_pooled_file_goes_on(tmp_path):
    with fitting(Fit.of(Encoding())):
        assert len(load(tmp_path, all=ROWS, north=ROWS[:20], south=ROWS[20:]).client_names) == 3
