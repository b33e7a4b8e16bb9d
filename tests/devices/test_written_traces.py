"""A trace in CSV files, or in parts, gives the devices of the same trace in two parquet files."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim import ConfigError
from fedsim.devices.trace_files import Trace, load_trace
from fedsim.devices.trace_writing import write_trace

DEVICES = "device,seconds_per_step,period\n007,0.5,10\n7,1.25,20\nNA,2,10\n"
PRESENCE = "device,online,offline\nNA,0,1.5\n007,6,7\n007,1,2.5\n"


def content(trace: Trace) -> dict:
    return {"devices": trace.devices, **trace.columns, **vars(trace.switches)}


@pytest.fixture
def clean(tmp_path: Path) -> Path:
    columns = {"seconds_per_step": np.array([0.5, 1.25, 2]), "period": np.array([10.0, 20, 10])}
    presence = {"device": np.array([0, 0, 2]), "online": np.array([1.0, 6, 0]), "offline": np.array([2.5, 7, 1.5])}
    write_trace(tmp_path / "clean", columns, presence)
    return tmp_path / "clean"


@pytest.mark.parametrize("is_german", [False, True])
def test_csv_files_give_the_trace_of_parquet_files(is_german: bool, clean: Path, tmp_path: Path) -> None:
    for name, text in (("Devices.CSV", DEVICES), ("presence.csv", PRESENCE)):
        if is_german:
            text = "Geräte\n\n" + text.replace(",", ";").replace(".", ",").replace("device;", " Device ;")
        (tmp_path / name).write_text(text, encoding="utf-16" if is_german else "utf-8")
    np.testing.assert_equal(content(load_trace(str(tmp_path))), content(load_trace(str(clean))))


def test_a_table_may_be_a_folder_of_parts(clean: Path) -> None:
    expected, rows = content(load_trace(str(clean))), pd.read_parquet(clean / "devices.parquet")
    (clean / "devices.parquet").unlink()
    (clean / "devices.parquet").mkdir()
    (clean / "devices.parquet/_SUCCESS").touch()
    for number, part in enumerate((rows[:2], rows[2:])):
        part.to_parquet(clean / f"devices.parquet/part-{number}.parquet", index=False)
    np.testing.assert_equal(content(load_trace(str(clean))), expected)


def test_one_file_without_names_is_a_trace(tmp_path: Path) -> None:
    (tmp_path / "phones.csv").write_text("down,up,model\n20,5,a\n8,1,b\n")
    np.testing.assert_equal(dict(load_trace(str(tmp_path / "phones.csv")).columns), {"down": [20, 8], "up": [5, 1]})


@pytest.mark.parametrize(
    ("devices", "presence", "said"),
    [
        (DEVICES + "7,1,1\n", PRESENCE, r"devices\.csv: row 5 repeats an earlier device"),
        (DEVICES + "8,,1\n", PRESENCE, "row 5 has no seconds_per_step"),
        (DEVICES + "8,fast,1\n", PRESENCE, "row 5 has 'fast' as seconds_per_step; write a plain number"),
        (DEVICES + "8,1,1\nTotal,4.75,41\n", PRESENCE, "row 6 holds totals"),
        (DEVICES + "8,-1,1\n", PRESENCE, "seconds_per_step is -1.0 in row 5"),
        (DEVICES, PRESENCE + "07,1,2\n", r"presence\.csv: row 5 has a device that is not in devices\.csv"),
        (DEVICES, PRESENCE + "007,2,3\n", "row 5 overlaps another span"),
        (DEVICES, PRESENCE.replace("offline", "end"), "no column offline"),
    ],
    ids=["repeated", "gap", "text", "totals", "negative", "unknown", "overlap", "column"],
)
def test_a_wrong_row_is_named(devices: str, presence: str, said: str, tmp_path: Path) -> None:
    (tmp_path / "devices.csv").write_text(devices)
    (tmp_path / "presence.csv").write_text(presence)
    with pytest.raises(ConfigError, match=said):
        load_trace(str(tmp_path))


@pytest.mark.parametrize("rows", ["a,0.1 b,0.2 Total,0.3", "TOTAL:,0.5 a,0.1 b,0.2", "a,0.1 b,0.2 Summe,0.3"])
@pytest.mark.parametrize("column", ["device", "name"])
def test_a_row_of_totals_is_no_device(rows: str, column: str, tmp_path: Path) -> None:
    (tmp_path / "devices.csv").write_text("\n".join([f"{column},seconds_per_step", *rows.split()]))
    with pytest.raises(ConfigError, match=r"holds totals .*, and is no device; delete it"):
        load_trace(str(tmp_path))


@pytest.mark.parametrize("last", ["c,0.4", "average,0.2", "Total Energies,0.5", "Somme,0.3"])
def test_a_device_may_have_a_similar_name_or_the_sum_of_others(last: str, tmp_path: Path) -> None:
    (tmp_path / "devices.csv").write_text(f"device,seconds_per_step\nfast,0.1\nslow,0.3\n{last}\n")
    assert load_trace(str(tmp_path)).devices == 3
