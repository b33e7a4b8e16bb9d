"""The check of the data finds what was planted in a table, and nothing in clean ones."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn import datasets

from fedsim import ConfigError, Dataset
from fedsim.cli.main import main
from fedsim.data.checking.checks import check_data
from fedsim.data.files import TableFile
from fedsim.data.files.table import encode_table
from fedsim.data.sites import Sites

TABLE = ["data=table", "data.path=t.csv", "data.client=site", "partition=natural", "model=logistic"]


def clean() -> pd.DataFrame:
    rng = np.random.default_rng(0)
    label = rng.integers(0, 2, 600)
    columns = {"a": rng.normal(10 + label), "b": rng.normal(70, 10, 600), "sex": rng.choice(["f", "m"], 600)}
    return pd.DataFrame({**columns, "site": np.repeat(["007", "north", "west"], 200), "label": label})


def lines(frame: pd.DataFrame, **settings: Any) -> tuple[str, ...]:
    data = Dataset.from_frame(frame, client="site", scaling="features", **settings)
    return check_data(data, Sites.of(data)).lines


PLANTED = {
    "column alive gives the label away": lambda t: t.assign(alive=t["label"].map({0: "yes", 1: "no"})),
    "column cost gives the label away": lambda t: t.assign(cost=t["label"] * (t["b"] + 5)),
    "column b is constant (0) at 007": lambda t: t.assign(b=t["b"].where(t["site"] != "007", 0)),
    "column sex is constant at west": lambda t: t.assign(sex=t["sex"].where(t["site"] != "west", "m")),
    "column b is far off at north": lambda t: t.assign(b=t["b"].where(t["site"] != "north", t["b"] * 2.2)),
    "are copies of training rows": lambda t: pd.concat([t, t[::10]]),
    "class 1 (": lambda t: t.assign(label=(t.index % 25 == 0).astype(int)),
    "have a patient_id that training rows have": lambda t: t.assign(patient_id=t.index // 4),
}


@pytest.mark.parametrize("words", PLANTED)
def test_each_flaw_gives_one_finding(words: str) -> None:
    (line,) = lines(PLANTED[words](clean()))
    assert words in line


def test_a_number_that_follows_from_a_column_is_found() -> None:
    frame = clean().assign(label=lambda t: np.exp(t["a"]))
    assert [each.split()[1] for each in lines(frame, targets="numbers")] == ["a"]


def stays() -> pd.DataFrame:
    rng = np.random.default_rng(0)
    admitted = pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.uniform(0, 900, 600).round(2), "D")
    days = rng.exponential(6, 600).round(2)
    born = admitted - pd.to_timedelta(rng.integers(7000, 30000, 600), "D")
    return clean().assign(born=born, left=admitted + pd.to_timedelta(days, "D"), admitted=admitted, label=days)


OF_TWO_DATES = {
    "hours": ("numbers", lambda t: t.assign(label=t["label"] * 24)),
    "whole weeks": ("numbers", lambda t: t.assign(label=t["label"] // 7)),
    "nights": ("numbers", lambda t: t.assign(label=(t["left"].dt.floor("D") - t["admitted"].dt.floor("D")).dt.days)),
    "no clock": ("numbers", lambda t: t.assign(left=t["left"].dt.floor("D"), admitted=t["admitted"].dt.floor("D"))),
    "gaps": ("numbers", lambda t: t.assign(left=t["left"].where(t.index % 3 == 0))),
    "threshold": ("classes", lambda t: t.assign(label=t["label"] > 7)),
    "bands": (
        "classes",
        lambda t: t.assign(label=np.array(["short", "long", "very long"])[np.digitize(t["label"], [3, 9])]),
    ),
}


@pytest.mark.parametrize("kind", OF_TWO_DATES)
def test_two_dates_whose_difference_is_the_label_are_found(kind: str) -> None:
    targets, changed = OF_TWO_DATES[kind]
    frame, settings = changed(stays()), {"targets": targets, "fill": "median"}
    (line,) = lines(frame, **settings)
    assert line.startswith("column left minus column admitted gives the label away")
    assert check_data(Dataset.from_frame(frame, client="site", **settings), None).unwanted == ("left",)
    assert lines(frame, exclude="left", **settings) == ()


def test_a_difference_that_only_predicts_the_label_is_no_finding() -> None:
    frame = stays()
    age = (frame["admitted"] - frame["born"]).dt.days / 365
    assert lines(frame.assign(label=age + frame["b"]), targets="numbers") == ()
    assert lines(frame.assign(label=age + frame["b"] > 120)) == ()


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "digits", "diabetes"])
def test_public_tables_have_no_findings(name: str) -> None:
    frame = getattr(datasets, f"load_{name}")(as_frame=True).frame
    frame["site"] = np.random.default_rng(0).integers(0, 4, len(frame))
    assert lines(frame, targets="numbers" if name == "diabetes" else "classes") == ()


def test_rows_that_are_equal_by_chance_are_no_copies() -> None:
    frame = clean().assign(a=lambda t: t["a"].round(), b=lambda t: t["b"] // 10)
    assert lines(clean()) == lines(frame) == lines(frame.assign(label=frame["a"] + frame["b"] > 17)) == ()


def coded(frame: pd.DataFrame, name: str, code: float, every: int = 25) -> pd.DataFrame:
    return frame.assign(**{name: frame[name].where(frame.index % every > 0, code)})


REMEDIES = {
    "one code": (lambda t: coded(t, "b", -9999), {}, "missing=-9999, fill='median'"),
    "two in a column": (
        lambda t: coded(coded(t, "b", 999), "b", -99, 31), {"fill": "mean"}, "missing=['-99', '999']",
    ),
    "given markers": (
        lambda t: coded(coded(t, "b", -9), "a", -1, 7), {"missing": -1, "fill": "zero"}, "missing=['-1', '-9']",
    ),
    "most of a site": (
        lambda t: t.assign(b=t["b"].where(t.index > 190, -9999)), {}, "missing=-9999, fill='median'",
    ),
    "once in another column": (
        lambda t: coded(coded(t, "b", -999), "a", -999, 600), {}, "missing=-999, fill='median'",
    ),
    "in the label": (
        lambda t: coded(coded(t.assign(label=t.index % 17), "b", -999), "label", -999, 31),
        {"targets": "numbers"},
        "missing=-999, fill='median', skip_unlabelled=True",
    ),
    "far off": (PLANTED["column b is far off at north"], {}, ""),
    "a value of another column": (lambda t: coded(coded(t, "a", 99), "b", 99, 600), {}, ""),
    "a group": (lambda t: coded(t, "a", 99).assign(bed=t.index // 3), {"group": "bed"}, ""),
}  # fmt: skip


@pytest.mark.parametrize("kind", REMEDIES)
def test_the_remedy_removes_codes_and_no_measurement(kind: str) -> None:
    changed, settings, remedy = REMEDIES[kind]
    frame = changed(clean())
    data = Dataset.from_frame(frame, client="site", scaling="features", **settings)
    found = check_data(data, Sites.of(data))
    assert found.remedy == remedy
    if remedy:
        mended = Dataset.from_frame(frame, client="site", scaling="none", **settings | eval(f"dict({remedy})"))
        assert 0 <= mended.train_x.min() <= mended.train_x.max() < 120
        assert mended.train_y.min() == 0
    else:
        assert [each for each in found.lines if "far off" in each or "empty these cells" in each]


def test_the_printed_remedy_keeps_columns_with_codes_or_gaps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    frame = coded(coded(coded(clean(), "b", -9999), "b", -999, 31), "a", np.nan, 7)
    frame.assign(alive=1 - frame["label"], town=[f"town {at}x" for at in range(600)]).to_csv("t.csv", index=False)
    assert main(["check", *TABLE, "data.scaling=features"]) == 2
    remedy = shlex.split(capsys.readouterr().out.splitlines()[-1].partition(", set ")[2])
    assert remedy == ["data.exclude=[town,alive]", "data.missing=[-9999,-999]", "data.fill=median"]
    assert main(["check", *TABLE, "data.scaling=features", *remedy]) == 0
    assert "no findings" in capsys.readouterr().out


def test_one_setting_mends_all_findings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    frame = clean().assign(note="x", **{"it's over": lambda t: 1 - t["label"], "patient": lambda t: t.index // 3})
    frame = frame.assign(street=[f"road {at}x" for at in range(600)], town=[f"town {at}x" for at in range(600)])
    frame["patient"] += 2**60
    PLANTED["column b is constant (0) at 007"](frame).to_csv("t.csv", index=False)
    assert main(["check", *TABLE, "data.exclude=[note]"]) == 2
    printed = capsys.readouterr().out
    assert "4 findings" in printed
    remedy = shlex.split(printed.splitlines()[-1].partition(", set ")[2])
    assert main(["check", *TABLE, *remedy]) == 0
    printed = capsys.readouterr().out
    assert "1 finding:\n- column b is constant" in printed
    assert "exclude" not in printed.partition("1 finding")[2]
    assert "numbers (a, b), 1 column of categories (sex)" in printed
    assert main(["check", *TABLE, *remedy, "clients=2"]) == 0
    assert "1 of 3 sites take no part" in capsys.readouterr().out


@pytest.mark.parametrize("how", ["no column", "empty", "?"])
def test_a_column_that_one_site_lacks_is_filled_there_and_kept(
    how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for site, rows in clean().groupby("site"):
        if site == "north":
            rows = rows.drop(columns="b") if how == "no column" else rows.assign(b="?" if how == "?" else None)
        rows.to_csv(f"{site}.csv", index=False)
    assert main(["check", *TABLE, "data.path=*.csv"]) == 2
    printed = capsys.readouterr().out
    assert printed.endswith("about columns, set data.fill=median\n")
    assert main(["check", *TABLE, "data.path=*.csv", "data.fill=median"]) == 0
    printed += capsys.readouterr().out
    assert "numbers (a, b)" in printed
    assert "b (200)" in printed
    assert "exclude" not in printed


@pytest.mark.parametrize(
    "name", ["subject#", "Subject #", "USUBJID", "PTID", "pat_no", "id_patient", "Patient (ID)", "record_id", "id"]
)
def test_the_usual_names_of_a_person_are_known(name: str) -> None:
    (line,) = lines(clean().assign(**{name: lambda t: t.index % 150 * 7 % 150}))
    assert f"have a {name} that training rows have" in line


@pytest.mark.parametrize("name", ["patients", "patient age", "PT", "cases", "child", "study"])
def test_measurements_name_no_person(name: str) -> None:
    assert lines(clean().assign(**{name: lambda t: t.index * 7 % 150})) == ()


def test_class_weights_mend_a_rare_class(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    PLANTED["class 1 ("](clean()).to_csv("t.csv", index=False)
    assert main(["check", *TABLE]) == 0
    advice = [each for each in capsys.readouterr().out.split() if each.startswith("problem.")]
    assert advice
    assert main(["check", *TABLE, *advice]) == 0
    assert "no findings" in capsys.readouterr().out


@pytest.mark.parametrize("client", [None, "file"])
@pytest.mark.parametrize("order", [1, -1])
def test_two_training_files_with_the_same_rows_are_rejected(order: int, client: str | None, tmp_path: Path) -> None:
    clean().to_csv(tmp_path / "west.csv", index=False)
    clean()[::order].to_csv(tmp_path / "north.csv", index=False, lineterminator="\r\n")
    with pytest.raises(ConfigError, match=r"north\.csv and west\.csv have the same rows; remove the copy"):
        TableFile(str(tmp_path / "*.csv"), client=client).load()


def test_files_that_differ_only_within_a_list_are_no_copies(tmp_path: Path) -> None:
    for site, first in (("north", 1.0), ("west", 2.0)):
        frame = pd.DataFrame({"x": [[first, at] for at in range(20)], "label": [0, 1] * 10})
        frame.to_parquet(tmp_path / f"{site}.parquet")
    assert TableFile(str(tmp_path), client="file").load().client_names == ("north", "west")


def test_a_sweep_warns_once(tmp_path: Path) -> None:
    pd.concat([clean(), clean()[::2]]).to_csv(tmp_path / "west.csv", index=False)
    settings = ["data=table", "data.path=*.csv", "data.scaling=features", "model=logistic", "clients=2", "cohort=2"]
    command = [sys.executable, "-m", "fedsim", "run", "-m", *settings, "rounds=1", "seed=0,1", "out=sweep"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert (printed.stdout + printed.stderr).count("are copies of training rows") == 1
    assert "are copies of training rows" in (tmp_path / "sweep/seed1/run.log").read_text()


def test_a_site_with_only_late_rows_is_announced(caplog: pytest.LogCaptureFixture) -> None:
    frame = clean().assign(day=range(600, 0, -1))[100:]
    Dataset.from_frame(frame, client="site", time="day", exclude="day")
    assert "no training row for 007" in caplog.text


@pytest.mark.parametrize(("factor", "is_far"), [(1, False), (88, True), (1 / 88, True)])
def test_new_rows_in_another_unit_get_a_warning(factor: float, is_far: bool, caplog: pytest.LogCaptureFixture) -> None:
    frame = clean()
    encoding = Dataset.from_frame(frame[:500], client="site").encoding
    encode_table(encoding, frame[500:].assign(b=frame["b"] * factor))
    far_columns = ["b"] if is_far else []
    assert [each.split()[2] for each in caplog.messages if "far outside" in each] == far_columns


def test_predictions_copy_ids_as_they_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    clean().to_csv("t.csv", index=False)
    assert main(["run", *TABLE, "clients=3", "cohort=3", "rounds=1", "out=run"]) == 0
    clean()[:3].assign(case=["007", "1.10", "NA"]).to_json("new.jsonl", orient="records", lines=True)
    capsys.readouterr()
    assert main(["predict", "run", "new.jsonl", "--id", "case"]) == 0
    assert [each.split(",")[0] for each in capsys.readouterr().out.splitlines()] == ["case", "007", "1.10", "NA"]
