"""Runs that a release has stored load, report, resume, and stay in their sweeps and studies."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import signal
import tarfile
from pathlib import Path
from typing import Any
from unittest import mock

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from support.products import on_processor
from support.releases import RELEASES as FOLDER
from support.releases import pack, stored_folders, unpack, unpacked
from support.stored_runs import COMMANDS, PROGRAMS, STUDIES, SWEEP, simulate, stop

import fedsim
from fedsim.cli.main import main
from fedsim.core import FORMAT
from fedsim.core.records.release_keys import DRAWN_NUMBERS
from fedsim.core.settings.config_hash import config_sha256
from fedsim.formats.from_2 import release_of
from fedsim.report import make_report
from fedsim.runs.grouping.groups import as_groups
from fedsim.runs.monitoring.progress import LiveProgress
from fedsim.runs.provenance.identity import PROCESSOR
from fedsim.strategies.fedavg import FedAvg

RELEASES = sorted(FOLDER.glob("0.*"), key=lambda path: release_of(path.name))
NAMES = [*COMMANDS, *PROGRAMS]

CORRECTED = {("0.1.0", "python_private"), ("0.2.0", "buffered_state")}
"""Runs whose models a later release has corrected, also after a resume: a round without clients gets noise, and a task
starts from the state of its client's update in the buffer."""

GIVEN_UP = {("0.3.0", "examples"), ("0.3.0", "python_examples")}
"""Stopped runs without a sound continuation, see ``test_giving_up.py``."""

TEXT_MODELS = ("chat", "tags")
"""Runs whose releases have computed the padding, which rounds differently."""

SAME_BITS = ("0.13.0", "0.14.0", "0.15.0")


def names_in(release: Path) -> list[str]:
    return [name for name in NAMES if f"complete/{name}" in stored_folders(release.name)]


def releases_with(folder: str, *more: str) -> list[Any]:
    """Return the releases that have stored the folder."""
    found = [each for each in RELEASES if folder in stored_folders(each.name)]
    return [pytest.param(each, *more, id="-".join([each.name, *more])) for each in found]


STORED = [pytest.param(each, name, id=f"{each.name}-{name}") for each in RELEASES for name in names_in(each)]
CONTINUED = [each for each in STORED if (each.values[0].name, each.values[1]) not in GIVEN_UP]


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder is a copy of the files of a release. A test of one run gets none of the others."""
    name = request.node.callspec.params.get("name")
    others = {*NAMES, *STUDIES, "raised", "sweep"} - {name} if name else ()
    shutil.copytree(unpacked(request.param.name), tmp_path / "release", ignore=lambda *_: others)
    monkeypatch.chdir(tmp_path / "release")
    return request.param


def run_again(name: str, seed: int) -> fedsim.Run:
    """Repeat a stored run with the defaults that it had."""
    stored = fedsim.load(f"complete/{name}").settings
    if name in PROGRAMS:
        old_defaults = {"eval_every": stored["eval_every"]}
        if name == "python_windows":  # a regression
            old_defaults["strategy"] = FedAvg(fedsim.LocalSGD(lr=stored["local.lr"]))
        return simulate(name, seed=seed, out=f"new/{seed}", **old_defaults)
    keys = {"rounds", "eval_every", "data.scaling", "problem.scale_targets", "compute.match"}
    keys = (keys | {"strategy.schedule_server_lr", "strategy.server_lr"}) & stored.keys()
    if stored.get("local.momentum") or "problem=regression" in COMMANDS[name]:
        keys.add("local.lr")
    words = [
        f"{key}={json.dumps(stored[key]).strip(chr(34))}" for key in keys if f" {key}=" not in f" {COMMANDS[name]}"
    ]
    if name in TEXT_MODELS:
        words.append("problem.unpadded=false")
    assert main(["run", *COMMANDS[name].split(), *words, f"seed={seed}", f"out=new/{seed}"]) == 0
    return fedsim.load(f"new/{seed}")


def assert_same_results(run: fedsim.Run, expected: fedsim.Run) -> None:
    """Another processor may have computed one of the runs, so their last bits may differ."""
    torch.testing.assert_close(run.model, expected.model, rtol=1e-4, atol=1e-5)
    columns = ["client", "outcome"]
    assert run.events[columns].equals(expected.events[columns])
    # Earlier releases have not counted the computation.
    assert {name: run.totals[name] for name in expected.totals} == pytest.approx(expected.totals)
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


@pytest.mark.parametrize(("release", "name"), CONTINUED, indirect=["release"])
def test_a_stopped_run_ends_as_the_complete_one(release: Path, name: str) -> None:
    resumed, complete = resume(name), fedsim.load(f"complete/{name}")
    assert resumed.manifest["config_sha256"] == config_sha256(resumed.config)
    assert (resumed.manifest["begun_by"], resumed.manifest["format"]) == (release.name, FORMAT)
    if (release.name, name) not in CORRECTED:
        assert_ends_as_in_its_release(resumed, complete, has_other_sums=name in TEXT_MODELS)
    assert resumed.totals == pytest.approx(complete.totals)


@pytest.mark.parametrize("name", ["private_sites"])
@pytest.mark.parametrize("release", [FOLDER / "0.13.0"], indirect=True, ids=lambda path: path.name)
def test_sites_keep_their_numbers_privacy_accounts_and_held_out_rows(release: Path, name: str) -> None:
    with mock.patch.object(LiveProgress, "__call__", lambda _, sim: sim.round < 5 or stop(sim)):
        assert main(["resume", f"stopped/{name}", "--allow-changes"]) == 128 + signal.SIGTERM
    resumed, complete = resume(name), fedsim.load(f"complete/{name}")
    assert complete.clients["natural_client"].tolist() != list("abcdef")
    assert complete.clients["epsilon"].nunique() > 1
    pd.testing.assert_frame_equal(resumed.clients, complete.clients)
    assert run_again(name, 0).clients["natural_client"].tolist() == list("abcdef")


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("release", [FOLDER / each for each in SAME_BITS], indirect=True, ids=lambda path: path.name)
def test_a_new_run_has_the_bits_and_the_settings_of_the_last_release(release: Path, name: str, monkeypatch) -> None:
    on_processor(monkeypatch, has_onednn=False)  # as the release; otherwise no bits would be compared
    if release.name == "0.13.0":  # it has drawn the numbers of named sites
        monkeypatch.setattr(fedsim.problems.LabelledProblem, "_sorts_names", property(lambda _: False, lambda *_: None))
    run, complete = run_again(name, 0), fedsim.load(f"complete/{name}")
    # DADAO inverts a matrix with NumPy, whose kernels this variable chooses. Manifests do not record it.
    assert_ends_as_in_its_release(run, complete, name == "dadao" and "OPENBLAS_CORETYPE" in os.environ)
    changed = {key for key, value in complete.settings.items() if run.settings[key] != value}
    if name in TEXT_MODELS:
        changed.discard("problem.unpadded")
    assert changed <= {"problem.scale_targets"}  # the programs cannot state it


@pytest.mark.parametrize("name", ["scaffold", "python_scaffold"])
@pytest.mark.parametrize("release", [FOLDER / "0.1.0", FOLDER / "0.13.0"], indirect=True, ids=lambda path: path.name)
def test_log_and_report_name_both_releases(release, name):
    run = resume(name)
    begun = f"begun by fedsim {release.name}, and"
    assert f"{begun} is continued by fedsim {fedsim.__version__}" in (run.path / "run.log").read_text()
    assert any(f"{begun} finished by fedsim {fedsim.__version__}" in each for each in make_report(run.path).warnings)


@pytest.mark.parametrize("name", ["scaffold", "python_scaffold"])
@pytest.mark.parametrize("release", [FOLDER / "0.1.0", FOLDER / "0.13.0"], indirect=True, ids=lambda path: path.name)
@pytest.mark.parametrize("writes", [1, 2, 3])
def test_a_kill_while_the_files_get_the_new_format_loses_nothing(release, name, writes, monkeypatch):
    replace, done = os.replace, []

    def replace_and_die(source, target):
        replace(source, target)
        if Path(target).name in ("identity.json", "config.yaml"):
            done.append(target)
        if len(done) == writes:
            raise SystemExit

    monkeypatch.setattr(os, "replace", replace_and_die)
    with pytest.raises(SystemExit):
        resume(name)
    monkeypatch.setattr(os, "replace", replace)
    if name in PROGRAMS:
        simulate(name, out=f"stopped/{name}", resume=True, allow_changes=True)
    else:
        assert main(["resume", f"stopped/{name}", "--allow-changes"]) == 0
    assert_ends_as_in_its_release(fedsim.load(f"stopped/{name}"), fedsim.load(f"complete/{name}"))


def test_all_runs_open_whole(release: Path) -> None:
    for name in names_in(release):
        run, stopped = fedsim.load(f"complete/{name}"), fedsim.load(f"stopped/{name}")
        assert (len(run.clients), run.history["round"].iloc[-1]) == (6, 6)
        assert run.manifest["fedsim"] == release.name
        assert sum(run.outcomes.values()) == len(run.events) > len(stopped.events) > 0
        assert run.model
        assert all(each.manifest["config_sha256"] == config_sha256(each.config) for each in (run, stopped))
        assert ": finished " in run.describe()
        assert "unfinished" in stopped.describe()


def test_a_stored_architecture_predicts_with_its_weights() -> None:
    run = fedsim.load(unpacked("0.13.0") / "complete/distilled")
    table = pd.read_csv(unpacked("0.13.0") / "table.csv")[["a", "b", "c"]]
    bias, weight = sorted(load_file(run.path / "architectures/0.safetensors").values(), key=torch.numel)
    expected = (torch.tensor(table.to_numpy()).float() @ weight.T + bias).softmax(1)
    assert run.predict(table, architecture=0).iloc[:, -1].tolist() == pytest.approx(expected[:, 1].tolist(), abs=1e-5)


@pytest.mark.parametrize("release", releases_with("complete"), indirect=True)
def test_all_runs_are_reported(release: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", "complete"]) == 0
    assert "left out" not in capsys.readouterr().err
    assert len(as_groups("complete")) == len(names_in(release))


def old_defaults(release: Path, has_table: bool = False) -> list[str]:
    """Return the words with which a sweep or study keeps the defaults of a release."""
    if release_of(release.name) >= release_of("0.14.0"):
        return []
    return ["eval_every=1", "data.scaling=images"] if has_table else ["eval_every=1"]


@pytest.mark.parametrize("release", releases_with("sweep"), indirect=True)
def test_a_sweep_skips_complete_members_and_continues_stopped_ones(release: Path) -> None:
    (complete,) = Path("sweep").glob("*/manifest.json")
    manifest = complete.read_bytes()
    words = ["run", "-m", *SWEEP.split(), "seed=0,1,2", *old_defaults(release), "out=sweep"]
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
    words = ["compare", f"{name}.yaml", *old_defaults(release, "data.path" in Path(f"{name}.yaml").read_text())]
    assert main([*words, f"out={name}/complete"]) == 0
    assert manifests(f"{name}/complete") == complete
    assert main([*words, f"out={name}/stopped", "--allow-changes"]) == 0
    assert manifests(f"{name}/stopped").items() > begun.items()
    assert sum("run resumed at" in path.read_text() for path in Path(f"{name}/stopped").glob("final/*/run.log")) == 1
    assert len(manifests(f"{name}/stopped")) == len(complete)
    for path in complete:
        # A name ends with a hash of all settings, of which a new run may have more.
        (twin,) = Path(f"{name}/stopped", path.parts[2]).glob(f"{path.parent.name.rpartition('_')[0]}_*")
        run = fedsim.load(twin)
        if "natural_client" in run.clients and DRAWN_NUMBERS not in run.manifest:  # it is new
            assert run.clients["natural_client"].is_monotonic_increasing
        else:
            assert_ends_as_in_its_release(run, fedsim.load(path.parent))


@pytest.mark.parametrize(("release", "name"), releases_with("raised", "raised"), indirect=["release"])
def test_a_study_that_was_stopped_while_its_budget_was_raised_goes_on(release: Path, name: str) -> None:
    result = fedsim.compare("raised.yaml", *old_defaults(release), out="raised/stopped", jobs=1, allow_changes=True)
    runs = [run for group in result.groups.values() for run in group]
    assert len(runs) == 4
    for run in runs:
        assert "run resumed at" in (run.path / "run.log").read_text()
        (twin,) = Path("raised/complete/final").glob(f"{run.path.name.rpartition('_')[0]}_*")
        assert_ends_as_in_its_release(run, fedsim.load(twin))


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
