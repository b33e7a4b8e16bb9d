"""No group and no later row is on both sides of any split, and sites keep their own test rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from fedsim import Classification, Dataset
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import TableFile
from fedsim.data.partitions import Dirichlet, Iid, Natural, Sampled
from fedsim.problems.models import Logistic


def visits(seed: int, count: int = 600) -> pd.DataFrame:
    """Visits of patients at three sites. The feature ``x`` is the position of the row."""
    rng = np.random.default_rng(seed)
    patient = rng.integers(0, count // 4, count)
    day = rng.integers(0, 200, count // 4)[patient] + rng.integers(0, rng.choice([5, 100]), count)
    return pd.DataFrame(
        {
            "x": np.arange(count),
            "patient": [f"P{each}" for each in patient],
            "date": pd.Timestamp("2024-01-01") + pd.to_timedelta(day, "D"),
            "site": rng.choice(["007", "north", "west"], count),
            "label": rng.integers(0, 2, count),
        }
    )


def rows(x: Any) -> list[int]:
    return [int(each) for each in x[:, 0]]


def prepared(data: Any, partition: Any, clients: int = 3, seed: int = 0, **settings: Any) -> Classification:
    problem = Classification(data, Logistic(), partition, **settings)
    problem.prepare(clients, Randomness(seed))
    return problem


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("partition", [Natural(), Iid(), Dirichlet(), Sampled()], ids=lambda each: type(each).__name__)
@pytest.mark.parametrize("keys", [("group",), ("time",), ("group", "time")], ids="+".join)
def test_no_group_and_no_later_row_is_on_both_sides(keys: tuple[str, ...], partition: Any, seed: int) -> None:
    frame = visits(seed)
    settings = {key: {"group": "patient", "time": "date"}[key] for key in keys}
    client = "site" if isinstance(partition, Natural) else None
    data = Dataset.from_frame(frame, client=client, features=["x"], scaling="none", **settings)
    problem = prepared(data, partition, seed=seed, client_validation=0.15, client_test=0.2)
    at_clients = (problem.part_rows(np.arange(3), part) for part in ("training", "validation", "test"))
    parts = [*(problem.train_x[each] for each in at_clients), problem.val_x, problem.test_x]
    frames = [frame.iloc[rows(each)] for each in parts]
    assert all(map(len, frames))
    assert len(frames[0]) == problem.samples.sum()
    assert problem.has_groups == ("group" in keys)
    for at, earlier in enumerate(frames):
        for later in frames[at + 1 :]:
            assert "group" not in keys or not set(earlier["patient"]) & set(later["patient"])
            assert "time" not in keys or earlier["date"].max() < later["date"].min()
    if len(keys) == 1:
        assert sorted(rows(data.train_x) + rows(data.test_x)) == list(range(len(frame)))
        assert 0.1 < len(frames[-1]) / len(frame) < 0.3


def test_scaling_and_categories_are_those_of_the_earlier_rows() -> None:
    frame = pd.DataFrame({"x": range(50), "kind": ["a", "b"] * 20 + ["new"] * 10, "label": [0, 0, 1, 1, 1] * 10})
    data = Dataset.from_frame(frame, time="x", scaling="features")
    assert data.encoding.moments[0] == pytest.approx((np.arange(40).mean(), np.arange(40).std()))
    assert list(data.encoding.inputs["columns"][1]["categories"]) == ["a", "b"]


def test_files_may_write_ids_and_dates_in_their_own_ways(tmp_path: Path) -> None:
    frame = visits(0)
    numbers = frame["patient"].str[1:].astype(int)
    for site, ids, dates in (("007", "{:04}", "%d.%m.%Y"), ("north", "{}.0", "%m/%d/%Y"), ("west", " {}", "%Y-%m-%d")):
        own = frame.assign(patient=numbers.map(ids.format), date=frame["date"].dt.strftime(dates))
        own[own.pop("site") == site].to_csv(tmp_path / f"{site}.csv", index=False)
    data = TableFile(str(tmp_path), client="file", group="patient", time="date", scaling="none").load()
    train, test = frame.iloc[rows(data.train_x)], frame.iloc[rows(data.test_x)]
    assert not set(train["patient"]) & set(test["patient"])
    assert train["date"].max() < test["date"].min()
    assert [each["name"] for each in data.encoding.inputs["columns"]] == ["x", "date"]
    assert data.test_clients.tolist() == test["site"].tolist()


@pytest.mark.parametrize(("key", "column"), [("group", "patient"), ("time", "date")])
def test_rows_without_a_group_or_time_are_rejected_or_left_out(key: str, column: str) -> None:
    frame = visits(0, 80)
    frame.loc[[3, 5], column] = None
    with pytest.raises(ConfigError, match=f"has no {key} in 2 rows, first in row 3.*skip_unlabelled"):
        Dataset.from_frame(frame, features=["x"], **{key: column})
    data = Dataset.from_frame(frame, features=["x"], skip_unlabelled=True, scaling="none", **{key: column})
    assert set(range(80)) - {*rows(data.train_x), *rows(data.test_x)} == {3, 5}


def test_a_site_that_is_held_out_is_the_test_set() -> None:
    frame = visits(1)
    data = Dataset.from_frame(frame, client="site", features=["x"], hold_out=[7], group="patient", scaling="none")
    is_held = frame["site"] == "007"
    assert rows(data.test_x) == frame["x"][is_held].tolist()
    assert rows(data.train_x) == frame["x"][~frame["patient"].isin(frame["patient"][is_held])].tolist()
    assert prepared(data, Natural(), clients=2).sites.held_out == ("007",)
    with pytest.raises(ConfigError, match="there is no site nort"):
        Dataset.from_frame(frame, client="site", features=["x"], hold_out="nort")


def test_given_test_rows_are_checked_and_not_split_again() -> None:
    frame = visits(2)
    train, test = frame[:400], frame[400:]
    data = Dataset.from_frame(train, test=test, features=["x"], group="patient", time="date", scaling="none")
    kept = train[~train["patient"].isin(test["patient"])]
    assert rows(data.train_x) == kept["x"].tolist()
    assert rows(data.test_x) == test["x"].tolist()
    assert f"left out: {400 - len(kept)} training rows with a patient that test rows have" in data.notes
    assert [line.split()[0] for line in data.findings.lines] == [str((test["date"] <= kept["date"].max()).sum())]
    with pytest.raises(ConfigError, match="all training rows have a patient that test rows have"):
        Dataset.from_frame(train, test=frame, features=["x"], group="patient")


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("{}.csv", "{}_test.csv"),
        ("{}_train.csv", "{}-Test.tsv"),
        ("{}.csv", "test_{}.csv"),
        ("{}/train.csv", "{}/test.csv"),
        ("train/{}.csv", "test/{}.csv"),
    ],
)
def test_the_test_file_of_a_site_stays_its_own(tmp_path: Path, train: str, test: str) -> None:
    frame = visits(3, 120)[["x", "site", "label"]]
    for site, own in frame.groupby("site"):
        for name, part in ((train, own[own["x"] < 90]), (test, own[own["x"] >= 90])):
            (path := tmp_path / name.format(site)).parent.mkdir(exist_ok=True)
            part.drop(columns="site").to_csv(path, index=False)
    problem = prepared(TableFile(str(tmp_path), client="file", scaling="none"), Natural())
    sites, names = problem.sites, np.array(problem.sites.names)
    assert sorted(rows(problem.test_x)) == list(range(90, 120))
    assert names[sites.of_test].tolist() == frame["site"][rows(problem.test_x)].tolist()
    for client in range(3):
        assert set(frame["site"][rows(problem.examples(client)[0])]) == {names[sites.of_client[client]]}


def folder_of(folder: Path, names: str) -> TableFile:
    """Write files whose feature is their position among the names."""
    for at, name in enumerate(names.split()):
        (path := folder / name).parent.mkdir(exist_ok=True)
        frame = pd.DataFrame({"x": at, "label": [0, 1] * 5})
        if name.endswith(".parquet"):
            frame.to_parquet(path)
        elif name.endswith(".jsonl"):
            frame.to_json(path, orient="records", lines=True)
        else:
            frame.to_csv(path, index=False)
    return TableFile(str(folder), client="file", scaling="none")


@pytest.mark.parametrize(
    ("names", "trained", "tested"),
    [
        ("north.csv south.csv test.csv", {0, 1}, {2}),
        ("north.csv contest.csv TestSet.parquet", {0, 1}, {2}),
        ("north.csv valencia.csv test.jsonl", {0, 1}, {2}),
        ("north.csv south.csv north_test.csv test.csv", {0, 1}, {2, 3}),
        ("north/rows.csv south/rows.parquet test.csv", {0, 1}, {2}),
        ("north.csv trainor.csv testville.csv", {0, 1, 2}, {0, 1, 2}),
        ("train1.csv trainNorth.csv val.csv testa.csv", {0, 1}, {3}),
        ("train_val.csv test.csv", {0}, {1}),
        ("north_train.csv north_val.csv north_test.csv", {0}, {2}),
        ("north.csv NorthValidation.csv", {0}, {0}),
        ("north.csv test.csv valid.csv", {0}, {1}),
        ("north.csv val/north.csv", {0}, {0}),
        ("blood_test_north.csv blood_test_south.csv", {0, 1}, {0, 1}),
        ("test_results_north.csv test_results_south.csv", {0, 1}, {0, 1}),
        ("NorthValDeMarne.csv SouthValDeMarne.csv", {0, 1}, {0, 1}),
        ("blood_test_north.csv blood_test_south.csv test.csv", {0, 1}, {2}),
        ("train_blood_test.csv val_blood_test.csv test_blood_test.csv", {0}, {2}),
    ],
)
def test_names_tell_test_files_from_sites(tmp_path: Path, names: str, trained: set[int], tested: set[int]) -> None:
    data = folder_of(tmp_path, names).load()
    assert (set(rows(data.train_x)), set(rows(data.test_x))) == (trained, tested)


@pytest.mark.parametrize(
    ("names", "site"),
    [
        ("blood_test_north.csv blood_test_north_val.csv blood_test_north_test.csv", "blood_test_north"),
        ("north_train_blood_test.csv north_val_blood_test.csv north_test_blood_test.csv", "north_blood_test"),
        ("north_train_delays.csv north_train_delays_val.csv north_train_delays_test.csv", "north_train_delays"),
    ],
)
def test_a_word_that_all_files_have_belongs_to_the_name_of_the_site(tmp_path: Path, names: str, site: str) -> None:
    data = folder_of(tmp_path, names).load()
    assert (set(rows(data.train_x)), set(rows(data.test_x))) == ({0}, {2})
    assert {*data.client_names, *data.test_clients} == {site}
    assert f"left out: {names.split()[1]} (for validation)" in data.notes


@pytest.mark.parametrize(
    "names",
    [
        "north.csv south_test.csv",
        "north.csv south_val.csv",
        "north.csv val_d_oise.csv",
        "blood_test_north.csv blood_test_south_test.csv",
        "train/north.csv train/north_test.csv",
        "train.csv final_test.csv",
    ],
)
def test_a_test_or_validation_file_without_a_place_is_rejected(tmp_path: Path, names: str) -> None:
    with pytest.raises(ConfigError, match=f": {names.split()[-1]}: named for testing or validation"):
        folder_of(tmp_path, names).load()


@pytest.mark.parametrize("names", ["North.parquet north.csv", "a.csv a.csv.gz", "train.csv test.csv test.parquet"])
def test_one_table_in_two_formats_is_rejected(tmp_path: Path, names: str) -> None:
    with pytest.raises(ConfigError, match=" and ".join(names.split()[-2:]) + " seem to be one table in two formats"):
        folder_of(tmp_path, names).load()


def dated(form: str, step: str) -> pd.DataFrame:
    dates = pd.date_range("2015-01-01 08:30", periods=100, freq=step)
    frame = pd.DataFrame({"x": range(100), "when": dates.strftime(form), "label": [0, 1] * 50})
    return frame.sample(frac=1, random_state=0)


@pytest.mark.parametrize(
    ("form", "step"),
    [
        *((form, "MS") for form in ("%m.%Y", "%m,%Y", "%m%Y", "%d%m%Y", "%Y.%m", "%Y%m")),
        *((form, "17D") for form in ("%d%m%Y", "%m%d%Y", "%d%m%Y%H%M", "%V.%G", "%m%d%y", "%y%m%d", "%Y%m%d")),
    ],
)
def test_dates_that_look_like_numbers_are_ordered_as_dates(form: str, step: str, tmp_path: Path) -> None:
    frame = dated(form, step)
    frame.to_csv(tmp_path / "t.csv", index=False, sep=";")
    numbers = frame.assign(when=frame["when"].str.replace(",", ".").astype(float))
    settings: dict[str, Any] = {"time": "when", "features": ["x"]}
    for data in (
        TableFile(str(tmp_path / "t.csv"), scaling="none", **settings).load(),
        Dataset.from_frame(numbers, scaling="none", **settings),
    ):
        assert sorted(rows(data.test_x)) == list(range(80, 100))
        problem = prepared(data, Iid())
        assert sorted(rows(problem.val_x)) == list(range(72, 80))
    early, late = numbers[numbers["x"] < 70], numbers[numbers["x"] >= 70]
    assert not Dataset.from_frame(early, test=late, **settings).findings.lines


def test_numbers_whose_order_as_dates_is_unclear_are_rejected() -> None:
    days = [f"{day:02}{month:02}2015" for month in range(1, 11) for day in range(1, 11)]
    unclear = pd.DataFrame({"x": range(100), "when": days, "label": [0, 1] * 50})
    for frame in (unclear, dated("%d%m%y", "17D")):
        with pytest.raises(ConfigError, match=r"when may hold dates as DDMMYY.* day_first"):
            Dataset.from_frame(frame, time="when", features=["x"])
        assert (
            min(rows(Dataset.from_frame(frame, time="when", features=["x"], day_first=True, scaling="none").test_x))
            == 80
        )
    with pytest.raises(ConfigError, match="holds dates, but 99999999 is none"):
        Dataset.from_frame(unclear.assign(when=[*days[1:], "99999999"]), time="when")
    with pytest.raises(ConfigError, match="January or October"):
        Dataset.from_frame(unclear.assign(when=[f"{2015 + at // 12}.{at % 12 + 1}" for at in range(100)]), time="when")


@pytest.mark.parametrize("scale", [1e-3, 0.01, 0.25, 1, 7, 1000, 86400])
@pytest.mark.parametrize("start", [0, 2015, 41900, 1012000, 1.5e9])
def test_other_numbers_keep_their_order(start: float, scale: float) -> None:
    times = start + scale * np.random.default_rng(0).permutation(1000)[:200]
    data = Dataset.from_frame(pd.DataFrame({"when": times, "label": [0, 1] * 100}), time="when")
    assert data.ties.times.tolist() == times[times < np.sort(times)[160]].tolist()


def with_large_group(position: int, size: int = 600) -> pd.DataFrame:
    group = np.repeat(np.arange(41), np.roll([size] + [10] * 40, position))
    return pd.DataFrame({"x": np.arange(len(group)), "group": group, "label": np.arange(len(group)) % 2})


def test_one_large_group_is_never_held_out() -> None:
    for position in range(12):
        frame = with_large_group(position)
        problem = prepared(
            Dataset.from_frame(frame, group="group", scaling="none"), Iid(), seed=position, client_test=0.2
        )
        held = [problem.test_x, problem.val_x, problem.train_x[problem.part_rows(np.arange(3), "test")]]
        assert all(len(each) and position not in set(frame["group"][rows(each)]) for each in held)


def test_a_lopsided_split_is_a_finding() -> None:
    late = with_large_group(40).assign(when=lambda t: t["group"])
    (line,) = Dataset.from_frame(late, group="group", time="when").findings.lines
    assert line.startswith("600 of 600 test rows are of group 40")
    (line,) = Dataset.from_frame(late.assign(when=late["x"] >= 100), time="when").findings.lines
    assert line.startswith("900 rows are for testing and 100 for training")
