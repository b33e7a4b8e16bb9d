"""Runs that share data, checks and processes equal those that are made alone."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.messages.repeats import run_warnings
from fedsim.data import loading
from fedsim.sweeps.forking import run_process
from fedsim.sweeps.one_run import temporary
from fedsim.sweeps.one_run.shared_data import DATA_FOLDER, sharing_data, with_shared_data

SMALL = ["clients=2", "cohort=2", "rounds=1", "partition=iid", "model.hidden=4"]
TABLE = ["data=table", "data.label=y", "data.path=rows/train.csv"]

CODE = """
import torch
from fedsim.strategies.fedavg import FedAvg

SEEN = []

class Drawn:
    def load(self):
        return torch.randn(40, 3), torch.arange(40) % 2

class Forgetful(FedAvg):
    def aggregate(self, fed, replies):
        SEEN.append(1)
        assert SEEN == [1]
        return super().aggregate(fed, replies)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("sharer.py").write_text(CODE)
    Path("rows").mkdir()
    write_table(7)
    yield
    sys.modules.pop("sharer", None)


def write_table(period: int) -> None:
    Path("rows/train.csv").write_text("a,b,y\n" + "".join(f"{n % period},{n % 11}.5,{n % 2}\n" for n in range(60)))


def prepared(*words: str) -> Any:
    assembly = Assembly(*compose_run([*SMALL, *words], Path.cwd()))
    with with_shared_data(assembly):
        assembly.prepare()
    return assembly.problem


def test_data_are_hashed_once_and_a_run_changes_only_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    alone = prepared(*TABLE)
    monkeypatch.setattr(loading, "content_sha256", hashing := Mock(wraps=loading.content_sha256))
    with sharing_data():
        shared = DATA_FOLDER.get()
        for _ in range(3):
            problem = prepared(*TABLE)
            assert problem.data_sha256() == alone.data_sha256()
            assert problem.train_x.equal(alone.train_x)
            problem.train_x.zero_()
    assert hashing.call_count == 1
    assert not shared.exists()


@pytest.mark.parametrize("path", ["rows/train.csv", "rows", "'rows/*.csv'"])
def test_an_edited_file_counts_from_the_next_command(path: str) -> None:
    words = [*TABLE, f"data.path={path}"]
    with sharing_data():
        before = prepared(*words).data_sha256()
        write_table(5)
        assert prepared(*words).data_sha256() == before
    with sharing_data():
        after = prepared(*words).data_sha256()
    assert before != after == prepared(*words).data_sha256()


def test_only_the_data_of_killed_commands_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    code = "import runpy, sys\nwith runpy.run_path(sys.argv[1])['temporary_folder']('fedsim-data-') as folder:\n"
    words = [sys.executable, "-uc", code + "    print(folder); input()", temporary.__file__]  # imports no torch
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as command:
        folder = Path(command.stdout.readline().strip())
        (folder / "examples").touch()
        with sharing_data():
            assert (folder / "examples").exists()
        command.kill()
        command.wait()
    (of_earlier_release := tmp_path / "fedsim-data-old").mkdir()
    with monkeypatch.context() as other_machine:
        other_machine.setattr("socket.gethostname", lambda: "another")
        with sharing_data():
            assert (folder / "examples").exists()
    with sharing_data():
        assert not folder.exists()
    assert list(tmp_path.glob("fedsim-data-*")) == [of_earlier_release]


def test_a_users_source_may_depend_on_the_seed() -> None:
    with sharing_data():
        assert len({prepared("data._target_=sharer.Drawn", f"seed={seed}").data_sha256() for seed in (0, 1)}) == 2


def test_each_run_gets_the_warnings_of_the_loading() -> None:
    for number in range(20):
        Path(f"images/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((4, 4), number, np.uint8)).save(f"images/{number % 2}/{number}.png")
    Path("images/0/scan.dcm").touch()
    with sharing_data():
        for _ in range(2):
            with run_warnings() as warned:
                prepared("data=image_folder", "data.path=images")
            assert "1 file left out" in "".join(warned)


def test_only_runs_without_the_users_code_share_a_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_process, "start_process", start := Mock(wraps=run_process.start_process))
    Path("mine.yaml").write_text("_target_: sharer.Forgetful\n")
    runs = fedsim.sweep(*SMALL, *TABLE, "strategy=fedavg,fedbuff,mine", "seed=0,1", out="sweep", jobs=1)
    assert (len(runs), start.call_count) == (6, 3)
    for run in runs:
        sys.modules["sharer"].SEEN.clear()
        words = [*SMALL, *TABLE, f"strategy={run.manifest['choices']['strategy']}", f"seed={run.seed}"]
        alone = Assembly(*compose_run(words, Path.cwd())).run()
        assert {**run.config, "out": None} == {**alone.config, "out": None}
        for name in ("config", "data", "code", "model", "events"):
            assert run.manifest[f"{name}_sha256"] == alone.manifest[f"{name}_sha256"]


@pytest.mark.parametrize("words", ["seed=0,1,-1", "local.lr=0.1,0.2,-0.1"])
def test_the_last_run_of_a_kind_is_checked_before_the_first_starts(words: str) -> None:
    with pytest.raises(fedsim.ConfigError, match="=-"):
        fedsim.sweep(*SMALL, *TABLE, words, out="sweep")
    assert not Path("sweep").exists()


def test_one_stored_seed_with_other_code_or_data_is_found(capsys: pytest.CaptureFixture[str]) -> None:
    words, path = [*SMALL, *TABLE, "seed=0,1", "out=sweep"], Path("sweep/seed1/manifest.json")
    fedsim.sweep(*words)
    manifest = json.loads(path.read_text())
    path.write_text(json.dumps(manifest | {"code_sha256": "other"}))
    fedsim.sweep(*words)
    assert "seed1: is complete, but was made with other code" in capsys.readouterr().err
    path.write_text(json.dumps(manifest | {"data_sha256": "other"}))
    with pytest.raises(fedsim.ConfigError, match="seed1: has a run on other data"):
        fedsim.sweep(*words)


@pytest.mark.parametrize("words", ["data.text=a data.label=y", "data.prompt=a data.answer=y problem.targets=sequence"])
def test_texts_are_shared_too(words: str) -> None:
    Path("texts.csv").write_text("a,y\n" + "".join(f"text {n},class {n % 2}\n" for n in range(20)))
    assembly = Assembly(*compose_run([*SMALL, "data=table", "data.path=texts.csv", *words.split()], Path.cwd()))
    with sharing_data(), with_shared_data(assembly):
        problem = assembly.problem
        (loaded, _), (shared, sha256) = (loading.LOADER.get()(problem.data, problem.targets, None) for _ in range(2))
        assert any(DATA_FOLDER.get().iterdir())
    assert loading.content_sha256(shared) == loading.content_sha256(loaded) == sha256
