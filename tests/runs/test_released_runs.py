"""Runs that a release has stored load, report, resume, stay in their sweeps, and group with new seeds."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from support import clock_runs, token_runs
from support.releases import RELEASES as FOLDER
from support.releases import pack, stored_folders, unpack, unpacked
from support.stored_runs import COMMANDS, PROGRAMS, STUDIES, SWEEP, default_settings, simulate

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.stored import completed
from fedsim.report import make_report
from fedsim.runs.grouping import corrections
from fedsim.runs.grouping.corrections import correction_warnings, release_number
from fedsim.runs.grouping.groups import as_groups
from fedsim.runs.provenance.added_settings import changed_settings
from fedsim.runs.provenance.identity import PROCESSOR, implied_by

RELEASES = sorted((path.parent for path in FOLDER.glob("*/settings.json")), key=lambda path: release_number(path.name))
NAMES = [*COMMANDS, *PROGRAMS]

CORRECTED = {("0.1.0", "python_private"), ("0.2.0", "buffered_state")}
"""Runs whose models a later release has corrected, also after a resume: a round without clients gets noise, and a task
starts from the state of its client's update in the buffer."""

OLD_RULE = dict.fromkeys(("buffered_state", "peers", "python_peers", "gossip", "dpsgd"), ("0.1.0", "0.2.0"))
"""Runs that began with a rule of these releases that is corrected since, so that they differ from new runs."""

SAME_BITS = {"0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0"}
"""The releases since which the order of sums has not changed."""


def names_in(release: Path) -> list[str]:
    return [name for name in NAMES if f"complete/{name}" in stored_folders(release.name)]


def releases_with(folder: str, *more: str) -> list[Any]:
    """Return the releases that have stored the folder."""
    found = [each for each in RELEASES if folder in stored_folders(each.name)]
    return [pytest.param(each, *more, id="-".join([each.name, *more])) for each in found]


STORED = [pytest.param(each, name, id=f"{each.name}-{name}") for each in RELEASES for name in names_in(each)]


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder is a copy of the files of a release. A test of one run gets none of the others."""
    name = request.node.callspec.params.get("name")
    others = {*NAMES, *STUDIES, "raised", "sweep", "tokens"} - {name} if name else ()
    shutil.copytree(unpacked(request.param.name), tmp_path / "release", ignore=lambda *_: others)
    monkeypatch.chdir(tmp_path / "release")
    return request.param


def run_again(name: str, seed: int) -> fedsim.Run:
    if name in PROGRAMS:
        return simulate(name, seed=seed, out=f"new/{seed}")
    assert main(["run", *COMMANDS[name].split(), f"seed={seed}", f"out=new/{seed}"]) == 0
    return fedsim.load(f"new/{seed}")


def assert_same_results(run: fedsim.Run, expected: fedsim.Run) -> None:
    """Another processor may have computed one of the runs, so their last bits may differ."""
    torch.testing.assert_close(run.model, expected.model, rtol=1e-4, atol=1e-5)
    columns = ["client", "outcome"]
    assert run.events[columns].equals(expected.events[columns])
    assert run.totals == pytest.approx(expected.totals)
    assert run.metrics["round"].tolist() == expected.metrics["round"].tolist()


def assert_ends_as_in_its_release(run: fedsim.Run, complete: fedsim.Run, has_other_sums: bool = False) -> None:
    assert_same_results(run, complete)
    environment = (*PROCESSOR, "python", "versions", "execution")
    if complete.manifest["fedsim"] in SAME_BITS and all(run.manifest[k] == complete.manifest[k] for k in environment):
        for key in ("events_sha256", "data_sha256"):
            assert run.manifest[key] == complete.manifest[key]
        assert has_other_sums or run.manifest["model_sha256"] == complete.manifest["model_sha256"]


def resume(name: str) -> fedsim.Run:
    stopped = f"stopped/{name}"
    if name in PROGRAMS:
        with pytest.raises(fedsim.ConfigError, match="allow-changes"):
            simulate(name, out=stopped, resume=True)
        simulate(name, out=stopped, resume=True, allow_changes=True)
    else:
        assert main(["resume", stopped, "--allow-changes"]) == 0
    assert "run resumed at" in Path(stopped, "run.log").read_text()
    return fedsim.load(stopped)


@pytest.mark.parametrize(("release", "name"), STORED, indirect=["release"])
def test_a_stopped_run_ends_as_the_complete_one(release: Path, name: str) -> None:
    resumed, complete = resume(name), fedsim.load(f"complete/{name}")
    assert resumed.manifest.keys() >= complete.manifest.keys()
    assert resumed.manifest["config_sha256"] == complete.manifest["config_sha256"]
    if (release.name, name) not in CORRECTED:
        assert_ends_as_in_its_release(resumed, complete)
    assert resumed.totals == pytest.approx(complete.totals)


@pytest.mark.parametrize(("release", "name"), STORED, indirect=["release"])
def test_a_stopped_run_ends_as_a_new_one_and_groups_with_a_new_seed(release: Path, name: str) -> None:
    resumed = resume(name)
    if release.name not in OLD_RULE.get(name, ()):
        uninterrupted = run_again(name, 0)
        metrics = uninterrupted.summary["metrics"]
        if release.name == "0.3.0":  # later runs on tags also report the F1 of entities
            metrics = {key: each for key, each in metrics.items() if "entity_f1" not in key}
        if release in RELEASES[2:] and (release.name, name) not in CORRECTED:
            complete = fedsim.load(f"complete/{name}")
            assert metrics == pytest.approx(complete.summary["metrics"], rel=1e-3)
            # Since 0.9.0, a new run computes this model's BatchNorm without autograd. A resumed one keeps its bits.
            has_other_sums = name == "narrow" and release_number(release.name) < (0, 9)
            has_other_sums |= name in ("python_lstm", "python_gru") and release.name == "0.11.0"  # it flushed more
            # DADAO inverts a matrix with NumPy, whose kernels this variable chooses. Manifests do not record it.
            has_other_sums |= name == "dadao" and "OPENBLAS_CORETYPE" in os.environ
            assert_ends_as_in_its_release(uninterrupted, complete, has_other_sums)
        assert_same_results(resumed, uninterrupted)
        assert resumed.summary["metrics"] == pytest.approx(metrics, rel=1e-3)
    new_seed = run_again(name, 1)
    for old in (f"complete/{name}", f"stopped/{name}"):
        (group,) = as_groups([old, new_seed], lambda _: None).values()
        assert sorted(run.seed for run in group) == [0, 1]


@pytest.mark.parametrize("release", RELEASES[-1:], indirect=True, ids=lambda path: path.name)
@pytest.mark.parametrize("name", ["buffered"])
def test_a_resume_across_a_correction_warns_and_reports_mark_the_run(
    release: Path, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [
        corrections.CorrectedResult(fedsim.__version__, lambda run: True, "sums were wrong"),
        corrections.CorrectedResult(fedsim.__version__, lambda run: False, "other runs were wrong"),
        corrections.CorrectedResult(release.name, lambda run: True, "older runs were wrong"),
    ]
    monkeypatch.setattr(corrections, "CORRECTIONS", rows)
    run, mark = resume(name), f"resumed across a corrected result: before fedsim {fedsim.__version__}, sums were wrong"
    for text in (caplog.text, (run.path / "run.log").read_text(), "\n".join(make_report(run.path).warnings)):
        assert mark in text
        assert "runs were wrong" not in text
    assert not correction_warnings({"complete": [fedsim.load(f"complete/{name}")]})


@pytest.mark.parametrize("is_stated", [False, True])
@pytest.mark.parametrize("model", ["mine.Net", "fedsim.problems.models.Mlp"])
def test_only_own_modules_with_thread_safe_are_marked_for_checkpoints(model, is_stated):
    config = {"model": {"_target_": model}, "pool": {"thread_safe": is_stated}}
    found = corrections.corrections_since(fedsim.Run(None, config, {"fedsim": "0.4.0"}))
    assert any("checkpoints" in each.text for each in found) == (is_stated and model == "mine.Net")


@pytest.mark.parametrize(
    ("model", "pool", "is_marked"),
    [({}, "inline", False), ({"weights": {"bias": 1}}, "inline", True), ({}, "ray", True)],
)
def test_only_a_module_that_was_copied_is_marked_for_its_lambdas(model, pool, is_marked):
    config = {"stop": {}, "problem": {"model": {"_target_": "mine.Net", **model}}}
    run = fedsim.Run(None, config, {"fedsim": "0.4.0", "pool": {"name": pool}})
    assert bool(corrections.corrections_since(run)) == is_marked


@pytest.mark.parametrize("name", token_runs.LABELS)
def test_a_stopped_run_on_tokens_keeps_its_head_and_its_loss(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(shutil.copytree(unpacked("0.2.0") / "tokens", tmp_path / "tokens"))
    resumed, complete = resume(name), fedsim.load(f"complete/{name}")
    assert_ends_as_in_its_release(resumed, complete)
    assert resumed.metrics["loss"].tolist() == pytest.approx(complete.metrics["loss"].tolist(), rel=1e-4)
    assert re.search("start (it|the run) again", caplog.text)


@pytest.mark.parametrize("release", releases_with("clock"), indirect=True)
@pytest.mark.parametrize("name", clock_runs.COMMANDS)
def test_a_stopped_run_keeps_its_clock_and_a_new_one_is_corrected(release: Path, name: str) -> None:
    assert main(["resume", f"clock/stopped/{name}", "--allow-changes"]) == 0
    assert main(["run", *clock_runs.COMMANDS[name].split(), "out=new"]) == 0
    resumed, complete, new = map(fedsim.load, (f"clock/stopped/{name}", f"clock/complete/{name}", "new"))
    times = ["dispatched", "arrived", "train_seconds"]
    assert resumed.events[times].equals(complete.events[times])
    assert not new.events[times].equals(complete.events[times])
    (line,) = correction_warnings({"A": [resumed, new]})
    assert ("the server's step" if name == "deadline" else "FLOPs") in line


@pytest.mark.parametrize("release", RELEASES[2:], indirect=True, ids=lambda path: path.name)
@pytest.mark.parametrize("name", ["buffered", "python_fedbuff"])
def test_a_new_run_has_the_hashes_of_the_release(release: Path, name: str) -> None:
    run, complete = run_again(name, 0), fedsim.load(f"complete/{name}")
    assert_ends_as_in_its_release(run, complete)


def test_all_runs_open_whole(release: Path) -> None:
    for name in names_in(release):
        run, stopped = fedsim.load(f"complete/{name}"), fedsim.load(f"stopped/{name}")
        assert (len(run.clients), run.history["round"].iloc[-1]) == (6, 6)
        assert run.manifest["fedsim"] == release.name
        assert sum(run.outcomes.values()) == len(run.events) > len(stopped.events) > 0
        assert run.model
        assert ": finished " in run.describe()
        assert "unfinished" in stopped.describe()


def test_a_stored_architecture_predicts_with_its_weights() -> None:
    run = fedsim.load(unpacked("0.4.0") / "complete/distilled")
    table = pd.read_csv(unpacked("0.4.0") / "table.csv")[["a", "b", "c"]]
    bias, weight = sorted(load_file(run.path / "architectures/0.safetensors").values(), key=torch.numel)
    expected = (torch.tensor(table.to_numpy()).float() @ weight.T + bias).softmax(1)
    assert run.predict(table, architecture=0).iloc[:, -1].tolist() == pytest.approx(expected[:, 1].tolist(), abs=1e-5)


@pytest.mark.parametrize("release", releases_with("complete"), indirect=True)
def test_all_runs_are_reported(release: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", "complete"]) == 0
    assert "left out" not in capsys.readouterr().err
    assert len(as_groups("complete")) == len(names_in(release))


def test_a_sweep_skips_complete_members_and_continues_stopped_ones(release: Path) -> None:
    (complete,) = Path("sweep").glob("*/manifest.json")
    manifest = complete.read_bytes()
    words = ["run", "-m", *SWEEP.split(), "seed=0,1,2", "out=sweep"]
    assert main(words) == 2
    assert main([*words, "--allow-changes"]) == 0
    members = {path.parent.name for path in Path("sweep").glob("*/manifest.json")}
    assert members == {complete.parent.name, "seed1", "seed2"}
    assert complete.read_bytes() == manifest
    assert "run resumed at" in Path("sweep/seed1/run.log").read_text()
    assert [len(group) for group in as_groups("sweep").values()] == [3]
    assert main(words) == 0


def manifests(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).glob("*/*/manifest.json")}


@pytest.mark.parametrize(
    ("release", "name"), [case for name in STUDIES for case in releases_with(name, name)], indirect=["release"]
)
def test_a_study_keeps_complete_runs_and_continues_stopped_ones(release: Path, name: str) -> None:
    complete, begun = manifests(f"{name}/complete"), manifests(f"{name}/stopped")
    assert main(["compare", f"{name}.yaml", f"out={name}/complete"]) == 0
    assert manifests(f"{name}/complete") == complete
    assert main(["compare", f"{name}.yaml", f"out={name}/stopped", "--allow-changes"]) == 0
    assert manifests(f"{name}/stopped").items() > begun.items()
    assert sum("run resumed at" in path.read_text() for path in Path(f"{name}/stopped").glob("final/*/run.log")) == 1
    assert len(manifests(f"{name}/stopped")) == len(complete)
    for path in complete:
        # A name ends with a hash of all settings, of which a new run may have more.
        (twin,) = Path(f"{name}/stopped", path.parts[2]).glob(f"{path.parent.name.rpartition('_')[0]}_*")
        assert_ends_as_in_its_release(fedsim.load(twin), fedsim.load(path.parent))


@pytest.mark.parametrize(("release", "name"), releases_with("raised", "raised"), indirect=["release"])
def test_a_study_that_was_stopped_while_its_budget_was_raised_goes_on(release: Path, name: str) -> None:
    result = fedsim.compare("raised.yaml", out="raised/stopped", jobs=1, allow_changes=True)
    runs = [run for group in result.groups.values() for run in group]
    assert len(runs) == 4
    for run in runs:
        assert "run resumed at" in (run.path / "run.log").read_text()
        assert_ends_as_in_its_release(run, fedsim.load(f"raised/complete/final/{run.path.name}"))


@pytest.mark.parametrize("folder", RELEASES, ids=lambda path: path.name)
def test_every_setting_that_a_class_has_gained_has_an_implied_value(folder: Path) -> None:
    """A failure means that stored runs of this class no longer match new ones; see ``OLD_BEHAVIOUR``."""
    settings, present = json.loads((folder / "settings.json").read_text()), default_settings()
    unmatched = {}
    for kind, marks in (("command", {}), ("python", {"stop": None})):
        for choice in settings[kind].keys() & present[kind].keys():
            group = choice.partition("=")[0]
            old, new = {group: settings[kind][choice], **marks}, {group: present[kind][choice], **marks}
            changed = changed_settings((old, {"code_sha256": "old"}), (new, implied_by(new)))
            # A default may change: stored runs have the old value.
            unmatched[kind, choice] = [each for each in changed if re.search(r"unset|_target_", each)]
            if kind == "command":
                assert completed(old)[group].keys() >= new[group].keys()
    assert len(unmatched) > 300
    assert {choice: keys for choice, keys in unmatched.items() if keys} == {}


@pytest.mark.parametrize("folder", RELEASES, ids=lambda path: path.name)
def test_stored_files_have_no_path_of_a_machine(folder: Path) -> None:
    files = [path for path in (*folder.glob("*"), *unpacked(folder.name).rglob("*")) if path.is_file()]
    assert [path for path in files if re.search(rb"/(tmp|home|root|Users|work)/", path.read_bytes())] == []


def test_an_archive_depends_only_on_names_and_contents(tmp_path: Path) -> None:
    for folder, names in (("one", "ab"), ("other", "ba")):
        (tmp_path / folder / "run").mkdir(parents=True)
        for name in names:
            (tmp_path / folder / "run" / name).write_text(name)
        (tmp_path / folder / "run" / names[0]).chmod(0o600)
        pack(tmp_path / folder, tmp_path / f"{folder}.tar.xz")
    assert (tmp_path / "one.tar.xz").read_bytes() == (tmp_path / "other.tar.xz").read_bytes()
    unpack(tmp_path / "one.tar.xz", tmp_path / "again")
    assert {path.name: path.read_text() for path in tmp_path.glob("again/run/*")} == {"a": "a", "b": "b"}


@pytest.mark.parametrize(("name", "kind"), [("../outside", tarfile.REGTYPE), ("link", tarfile.SYMTYPE)])
def test_only_plain_files_within_an_archive_are_unpacked(tmp_path: Path, name: str, kind: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.type = kind
    with tarfile.open(tmp_path / "runs.tar", "w") as packed:
        packed.addfile(member, io.BytesIO())
    with pytest.raises(ValueError, match="no plain file"):
        unpack(tmp_path / "runs.tar", tmp_path / "runs")
    assert [path.name for path in tmp_path.iterdir()] == ["runs.tar"]
