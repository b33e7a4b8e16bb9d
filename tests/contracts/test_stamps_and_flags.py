"""A time stamp or a flag never costs a study its runs, and no edit mixes them."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest
from support.histories import KINDS, ROUNDS, Project, check_history

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.studies import StudyResult

pytestmark = pytest.mark.usefixtures("signals")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)


@pytest.mark.parametrize(("kind", "command"), list(zip(KINDS, ["sweep", "study", "study"], strict=True)))
def test_a_random_history_mixes_nothing_and_stops_only_for_a_reason(kind, command):
    assert check_history(Project(kind, command), seed=KINDS.index(kind), steps=4).total() >= 4


def test_the_stamp_of_a_script_stops_once_and_its_flags_never():
    project = Project("script", "study")
    assert project.start() == ROUNDS
    with pytest.raises(fedsim.ConfigError, match=r"program \(__main__.TIMER \S+ -> \S+; the string __main__.LOG\)"):
        project.start("--dry-run", "--jobs=2", seeds=2)
    assert project.start("--allow-changes") == 0
    assert project.start("--jobs=2", seeds=2) == ROUNDS
    project.program["rate"] = 0.5
    with pytest.raises(fedsim.ConfigError, match=r"program \(__main__.args.rate 1.0 -> 0.5\)"):
        project.start()


def test_the_runs_of_an_edit_come_back_after_ctrl_c_and_stay(capsys):
    project = Project("module", "study")
    project.start(seeds=2)
    first = {seed: run.manifest for seed, run in project.runs().items()}
    project.comment = "class Unrelated: pass"
    with pytest.raises(KeyboardInterrupt):
        project.start(seeds=2, ctrl_c=True)
    said = " ".join(capsys.readouterr().err.split())
    assert re.search(r"2 runs will be repeated .* took [\d.]+ ?m?s; .* --allow-changes takes the moved runs back", said)
    project.start("--allow-changes", "--dry-run", seeds=2)
    assert not any(run.finished for run in project.runs().values())
    assert project.start("--allow-changes", seeds=2) == project.start(seeds=2) == 0
    assert {seed: run.manifest for seed, run in project.runs().items()} == first
    assert project.start("--redo") > 0
    assert project.start("--allow-changes", seeds=2) == ROUNDS  # those of --redo do not come back


EDITING = """
import json, pathlib
from fedsim.strategies.fedavg import FedAvg

class Ours(FedAvg):
    def metrics(self, fed, step=json.loads(pathlib.Path("step.json").read_text())):
        pathlib.Path("step.json").write_text("0.5")
        return dict(step=step)
"""


@pytest.mark.parametrize("flags", [[], ["--allow-changes"]])
def test_a_file_that_is_edited_during_a_sweep_stops_its_later_runs(flags, monkeypatch, capsys):
    Path("editing.py").write_text(EDITING)
    Path("editing.yaml").write_text("_target_: editing.Ours")
    Path("step.json").write_text("1.0")
    monkeypatch.syspath_prepend(Path.cwd())
    words = "run -m strategy=editing problem=quadratic rounds=1 seed=0,1 out=out --jobs=1"
    try:
        assert main([*words.split(), *flags]) == 2
    finally:
        del sys.modules["editing"]
    assert "(editing.Ours.metrics.step 1.0 -> 0.5); a file that" in " ".join(capsys.readouterr().err.split())
    assert [set(run.metrics.step) for run in fedsim.load("out")] == [{1.0}]


def test_methods_that_fill_one_registry_run_without_each_other(monkeypatch):
    Path("registry.py").write_text("RATES = {}")
    for name in ("first_one", "second_one"):
        text = f"import registry\nregistry.RATES['{name}'] = 1\nfrom fedsim.strategies.fedavg import FedAvg\n"
        Path(f"{name}.py").write_text(f"{text}class Ours(FedAvg): pass")
        Path(f"{name}.yaml").write_text(f"_target_: {name}.Ours")
    monkeypatch.syspath_prepend(Path.cwd())
    try:
        assert len(fedsim.sweep("strategy=first_one,second_one", problem="quadratic", rounds=1, out="out")) == 2
    finally:
        for name in ("registry", "first_one", "second_one"):
            del sys.modules[name]


def as_release_14(folder):
    """It had one hash of a definition, which covered its values."""
    for path in Path(folder).rglob("manifest.json"):
        manifest = json.loads(path.read_text())
        old = {"fedsim": "0.14.0", "own_statements": manifest["own_code"], "own_values": {}, "own_texts": {}}
        path.write_text(json.dumps(manifest | old | {"own_flags": []}))


@pytest.mark.parametrize("command", ["sweep", "study"])
def test_the_runs_of_a_script_are_neither_lost_nor_mixed_after_an_upgrade(command):
    project = Project("notebook", command)
    project.start()
    as_release_14("out")
    assert project.start() == 0
    project.program["rate"] = 0.5
    with pytest.raises(fedsim.ConfigError, match=r"fedsim 0.14.0 -> \S+; the code of __main__.Ours"):
        project.start()
    project.program["rate"] = 1.0
    assert project.start("--allow-changes", seeds=2) == ROUNDS
    assert [len(runs) for runs in make_report("out", warn=lambda _: None).comparison.groups.values()] == [2]


@pytest.mark.parametrize("command", ["sweep", "study"])
def test_an_allowed_change_of_a_script_after_an_upgrade_allows_no_later_one(command):
    project = Project("notebook", command)
    project.start()
    as_release_14("out")
    project.program["rate"] = 0.5
    assert project.start("--allow-changes") == project.start("--jobs=2") == 0
    project.program["rate"] = 0.25
    with pytest.raises(fedsim.ConfigError, match=r"the code of __main__\.Ours"):
        project.start(seeds=2)


@pytest.mark.parametrize("command", ["sweep", "study"])
def test_redo_withdraws_an_allowed_change(command):
    project = Project("notebook", command)
    project.start()
    project.program["rate"] = 0.5
    assert (project.start("--allow-changes"), project.start("--redo")) == (0, ROUNDS)
    project.program["rate"] = 1.0
    with pytest.raises(fedsim.ConfigError, match=r"args\.rate 0\.5 -> 1\.0"):
        project.start(seeds=2)
