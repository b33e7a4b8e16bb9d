"""Folds and the share of test rows: each unit is tested once, and never trained on in the same run."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from fedsim import Dataset
from fedsim.core.errors import ConfigError


def visits(rows: int = 300) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    patient = rng.integers(0, 90, rows)
    site, label = np.array(["north", "south", "west"])[patient % 3], rng.random(90)[patient] < 0.2
    return pd.DataFrame({"x": np.arange(rows), "patient": patient, "site": site, "label": label})


def parts(frame: pd.DataFrame, **settings) -> list[pd.DataFrame]:
    data = Dataset.from_frame(frame, client="site", features=["x"], scaling="none", **settings)
    return [frame.iloc[each.flatten().long().numpy()] for each in (data.train_x, data.test_x)]


@pytest.mark.parametrize("unit", ["x", "patient"])
def test_each_unit_is_tested_once_and_folds_are_stratified(unit: str) -> None:
    frame = visits()
    splits = [parts(frame, folds=4, fold=k, group="patient" if unit == "patient" else None) for k in range(4)]
    assert sorted(pd.concat(test for _, test in splits)["x"]) == frame["x"].tolist()
    for train, test in splits:
        assert len(train) + len(test) == len(frame)
        assert set(train[unit]).isdisjoint(test[unit])
    counts = pd.concat([test.groupby(["site", "label"])[unit].nunique() for _, test in splits], axis=1).fillna(0)
    assert (counts.max(axis=1) - counts.min(axis=1)).max() <= 1


def test_scaling_is_fitted_on_the_other_folds() -> None:
    train, _ = parts(visits(), folds=3, fold=2)
    data = Dataset.from_frame(visits(), client="site", features=["x"], folds=3, fold=2, scaling="features")
    assert data.encoding.moments[0][0] == pytest.approx(train["x"].mean())


def test_each_fold_also_tests_a_site_that_is_held_out() -> None:
    frame = visits()
    tested = pd.concat(parts(frame, folds=2, fold=k, hold_out="west")[1] for k in range(2))
    assert tested["x"].value_counts().sort_index().tolist() == (1 + (frame["site"] == "west")).tolist()


@pytest.mark.parametrize("unit", ["x", "patient"])
def test_the_share_of_test_rows(unit: str) -> None:
    frame = visits()
    _, test = parts(frame, test_share=0.4, group="patient" if unit == "patient" else None)
    wanted = 0.4 * frame.groupby("site")[unit].nunique()
    assert test.groupby("site")[unit].nunique().tolist() == pytest.approx(wanted.tolist(), abs=1)
    assert parts(frame, test_share=0.2)[1].equals(parts(frame)[1])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"folds": 1}, "folds=1: must be"),
        ({"folds": 3, "fold": 3}, "fold=3: must be"),
        ({"fold": 1}, "needs the number of folds"),
        ({"folds": 3, "time": "x"}, "later rows"),
        ({"folds": 3, "test": visits()}, "the test rows are given"),
        ({"folds": 3, "test_share": 0.3}, "has no effect with data.folds"),
        ({"folds": 95, "group": "patient"}, "take fewer folds"),
        ({"folds": 3, "group": "site"}, "fall into one fold"),
        ({"test_share": 1}, "test_share=1"),
    ],
)
def test_impossible_splits_are_rejected(settings: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parts(visits(), **settings)
