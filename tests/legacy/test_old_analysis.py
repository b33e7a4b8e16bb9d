"""The analysis scripts of the first release run, and its reports and figures count as fedsim's own files."""

from __future__ import annotations

import dataclasses
import os
import runpy
import shutil
import sys
import warnings
from pathlib import Path
from typing import Any

import pytest
import yaml
from support.releases import unpacked

import fedsim
from fedsim import runs
from fedsim.cli.main import main
from fedsim.core.outputs import check_outputs, is_output
from fedsim.legacy import defaults

pytestmark = pytest.mark.filterwarnings("ignore::fedsim.legacy.table.FedsimDeprecationWarning")

FILES = ["report.csv", "report.md", "report.pdf", "report.png", "figures/time.pdf", "figures/time.png"]


@pytest.fixture
def report(tmp_path: Path) -> Path:
    folder = shutil.copytree(unpacked("1f05eae") / "report", tmp_path / "report")
    for name in FILES:
        os.utime(folder / name, (1e9, 1e9))
    return folder


def test_records_have_the_old_keys_of_their_file() -> None:
    (record,) = runs.load([unpacked("1f05eae") / "complete/fedadam"])
    stored = yaml.safe_load((record.path / "config.yaml").read_text())
    assert isinstance(record, runs.RunRecord)
    assert (runs.strategy_name(record), record.measures("distance")) == ("fedadam", True)
    assert runs.load(directories=[record.path], warn=print)[0].config == record.config
    for group in ("compute", "network"):
        assert record.config[group].items() >= stored[group].items()
    for group in ("strategy", "local"):
        keys = stored[group].keys() - {"_target_", "selection"}
        assert {key: record.config[group][key] for key in keys} == {key: stored[group][key] for key in keys}


def test_a_question_finds_the_first_row_that_reaches_its_target() -> None:
    from fedsim.report import Question, ask, best_row, first_reaching

    (run,) = runs.load([unpacked("1f05eae") / "complete/fedadam"])
    distances = run.column("distance").tolist()
    question = ask({"all": [run]}, target=distances[2])
    assert question == Question("distance", "distance", distances[2], chosen=False)
    assert first_reaching(run, question) == next(row for row, each in enumerate(distances) if each <= distances[2])
    assert first_reaching(run, dataclasses.replace(question, target=-1.0)) is None
    assert distances[best_row(run, question)] == min(distances)


def test_run_takes_its_old_arguments() -> None:
    run = fedsim.load(unpacked("1f05eae") / "complete/dfedsam")
    old = {name: getattr(run, name) for name in ("logs", "client_columns", "model", "summary", "manifest")}
    for made in (fedsim.Run(*old.values(), None), fedsim.Run(**old, path=None)):
        assert all(getattr(made, name).equals(getattr(run, name)) for name in ("metrics", "events", "links", "clients"))
        assert (made.summary, made.manifest, made.model.keys()) == (run.summary, run.manifest, run.model.keys())
    assert dataclasses.replace(run, summary={"time": 1}).summary == {"time": 1}


@pytest.mark.parametrize(
    ("experiment", "words", "variants"),
    [
        (
            "compass",
            "model.hidden=2 time_limit=6",
            [
                f"partition={partition} strategy={strategy}"
                for partition in ("appfl_class", "dual_dirichlet")
                for strategy in ("fedavg", "fedasync", "fedbuff", "fedcompass local.steps=null")
            ],
        ),
        (
            "participation",
            "time_limit=4.5 eval_every=1",
            [f"strategy={name}" for name in ("fedau", "average_participating", "average_all", "known_probability")],
        ),
    ],
)
def test_the_summaries_of_its_experiments_run(
    experiment: str, words: str, variants: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(defaults, "_old_modules", set())  # later tests are no part of these scripts
    for number, variant in enumerate(variants):
        assert main(f"run experiment={experiment} {words} {variant} out=runs/{number}".split()) == 0
    for what in ("grid", "final"):
        monkeypatch.setattr(sys, "argv", ["summary.py", what, "runs", "--out", "."])
        runpy.run_path(str(unpacked("1f05eae") / f"experiments/{experiment}.py"), run_name="__main__")
    for run in runs.load_all(["runs"]):
        assert f" {run.column('accuracy')[-1]:.4f} " in Path("report.md").read_text()
    assert Path("grid.md").exists()
    assert Path("report.png").exists()


def test_its_reports_and_figures_may_be_replaced(report: Path) -> None:
    assert [name for name in FILES if not is_output(report, name)] == []
    shutil.copy(report / "figures/time.pdf", report / "paper.pdf")
    check_outputs(report, ["paper.pdf"], overwrite=False)  # the user has named it with --out, then and now
    assert not is_output(report, "paper.pdf")  # so it is not deleted with a run


@pytest.mark.parametrize(
    ("name", "old", "new", "seconds"),
    [
        ("report.md", b"|\n", b"|\nMy conclusion\n", 0),
        ("report.md", b"fedadam", b"FedAdam", 60),
        ("report.csv", b"fedadam", b"FedAdam", 60),
        ("report.csv", b"group,", b"method,", 0),
        ("report.pdf", b"/Creator", b"/CreationDate (D:2026) /Creator", 0),
        ("report.png", b"Matplotlib", b"A painter.", 0),
        ("figures/time.png", b"PNG", b"PNG", 60),
    ],
)
def test_edited_files_stay_the_users(name: str, old: bytes, new: bytes, seconds: int, report: Path) -> None:
    (report / name).write_bytes((report / name).read_bytes().replace(old, new))
    os.utime(report / name, (1e9, 1e9 + seconds))
    with pytest.raises(fedsim.ConfigError, match="is not as fedsim has written it"):
        check_outputs(report, [name], overwrite=False)


OLD_NAME = "from fedsim.system.compute import Constant"
SMALL = "FedAvg(), fedsim.Quadratic(2), clients=2, cohort=1, stop=fedsim.Stop(1)"


@pytest.mark.parametrize(
    ("lines", "warned"),
    [
        ([OLD_NAME, "fedsim.System(Constant())"], [2]),
        (["fedsim.Classification()", "fedsim.LocalSGD(keep=True)"], [1]),
        ([OLD_NAME, f"fedsim.simulate({SMALL})"], [2]),
        ([OLD_NAME, f"fedsim.simulate({SMALL}, system=fedsim.System(Constant(), NoNetwork()))"], []),
        (["fedsim.System()", "fedsim.Classification()"], []),
    ],
)
def test_only_old_programs_that_rely_on_changed_defaults_are_warned(
    lines: list[str], warned: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(defaults, "_old_modules", set())
    monkeypatch.setattr(defaults, "_calls", {})
    names: dict[str, Any] = {"__name__": "program", "fedsim": fedsim}
    exec("from fedsim.devices.network import NoNetwork; from fedsim.strategies.fedavg import FedAvg", names)
    with warnings.catch_warnings(record=True, action="always") as caught:
        exec(compile("\n".join(lines), "program.py", "exec"), names)
    found = [(each.filename, each.lineno) for each in caught if "System() and Classification()" in str(each.message)]
    assert found == [("program.py", line) for line in warned]
