"""The examples of the manual show what the text around them says."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest
from support import ROOT, manual

import fedsim
from fedsim.cli.main import main
from fedsim.data.partitions import Natural
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg


@pytest.fixture(autouse=True)
def folder(tmp_path: Path) -> Iterator[None]:
    with manual.readers_folder(tmp_path):
        yield


def run_command(part: str, out: str) -> None:
    assert main([*shlex.split(manual.command_with(part))[1:], f"out={out}"]) == 0


def test_python_quick_start_shows_staleness(capsys: pytest.CaptureFixture[str]) -> None:
    manual.snippet_with('events["staleness"]').run()
    staleness = float(capsys.readouterr().out.split()[-1])
    # 10 in flight and a buffer of 5: (10 - 1) / 5, less while the first tasks have no predecessors.
    assert 1.2 < staleness < 1.8


def test_own_strategy_is_short_and_learns(capsys: pytest.CaptureFixture[str]) -> None:
    assert len([line for line in Path("delaydrop.py").read_text().splitlines() if line.strip()]) <= 20
    options = ["rounds=40", "strategy.patience=10", "strategy.rate=0.2", "eval_every=40", "out=mine"]
    assert main(["run", "strategy=delaydrop", *options]) == 0
    found = re.search(r"accuracy ([0-9.]+)", capsys.readouterr().out)
    assert found
    assert float(found[1]) > 0.5  # chance is 0.1


def test_the_readme_shows_the_table_that_its_study_prints(capsys: pytest.CaptureFixture[str]) -> None:
    manual.snippet_with("class Ours", "README.md").run()
    printed = capsys.readouterr().out.split("\n\n")[1].splitlines()
    (table,) = re.findall(r"^\| group .*?\n\n", (ROOT / "README.md").read_text(), re.M | re.S)
    head, _, *rows = table.replace("|", " ").strip().splitlines()
    assert sorted(" ".join(printed[: -len(rows)]).split()) == sorted(head.split())  # a head may have two lines
    for shown, line in zip(rows, printed[-len(rows) :], strict=True):
        assert shown.split()[0] == line.split()[0]
        # Training enlarges the rounding differences between processors.
        means, expected = ([*map(float, re.findall(r"([\d.]+) [(±]", each))] for each in (line, shown))
        assert means == pytest.approx(expected, rel=0.1)


def test_own_device_model_and_problem_run(capsys: pytest.CaptureFixture[str]) -> None:
    run_command("compute=two_kinds", "mine")
    clients = pd.read_parquet("mine/clients.parquet")
    assert set(clients["seconds_per_step"]) == {0.1, 1.0}
    assert 35 < (clients["seconds_per_step"] == 1.0).sum() < 65
    # The numbers are 10 .. 16 plus normal noise: their median is near 13, its mean distance to them near 1.9.
    assert pd.read_parquet("mine/metrics.parquet")["loss"].iloc[-1] < 2.1
    assert main(["run", "compute=two_kinds", "compute.share=many"]) == 2
    assert "compute.share=many: must be a number" in capsys.readouterr().err


def test_own_availability_lets_groups_take_turns() -> None:
    run_command("availability=shifts", "shifts")
    applied = fedsim.load("shifts").events.query("outcome == 'applied'")
    groups = [set(clients % 4) for _, clients in applied.groupby("dispatched")["client"]]
    assert groups == [{0}, {1}, {2}, {3}] * 2


def test_a_schedule_is_refined_by_an_earlier_run(capsys: pytest.CaptureFixture[str]) -> None:
    manual.snippet_with("RefinedDecay").run()
    assert float(capsys.readouterr().out) > 0.3


def test_own_data_are_the_same_in_every_format() -> None:
    manual.snippet_with("np.savez").run()
    run_command("flowers.csv data.label=kind data.client=garden", "table")
    run_command("flowers.npz", "arrays")
    table, arrays = (json.loads(Path(name, "manifest.json").read_text()) for name in ("table", "arrays"))
    assert table["data_sha256"] == arrays["data_sha256"]
    frame = manual.snippet_with("Dataset.from_frame(flowers").run()["data"]
    problem = fedsim.Classification(frame, Logistic(), Natural())
    run = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=5), clients=3, cohort=3)
    assert run.manifest["model_sha256"] == table["model_sha256"]


def test_a_moved_project_gives_the_weights_of_its_own_loop() -> None:
    names = manual.snippet_with("from main import").run()  # it compares the weights
    assert (names["run"].model["1.weight"] - names["start"][1].weight).abs().max() > 1e-3


def test_a_run_says_what_the_page_on_tables_shows(capsys: pytest.CaptureFixture[str]) -> None:
    run_command("visits.csv", "visits")
    (shown,) = (block.text for block in manual.blocks() if block.text.startswith("data.path=visits.csv"))
    unwrapped = shown.replace("\n    ", " ")
    assert unwrapped in Path("visits/run.log").read_text() + "".join(capsys.readouterr())


def test_flower_app_in_python_passes_virtual_time() -> None:
    times = manual.snippet_with("def server_fn").run()["run"].metrics.time.tolist()
    assert len(times) == 4
    assert times == sorted(set(times))
