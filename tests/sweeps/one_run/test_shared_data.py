"""A run that shares its data with others gets what it would have loaded alone."""

from __future__ import annotations

import contextlib
import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.data import TableFile, loading
from fedsim.sweeps.one_run import shared_data
from fedsim.sweeps.one_run.shared_data import DATA_FOLDER, sharing_data, with_shared_data

TABLE = ["clients=2", "cohort=2", "partition=iid", "model=logistic", "data=table", "data.path=rows.csv"]
ROWS = 40


@pytest.fixture(autouse=True)
def hashing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts how often data are loaded. The feature ``x`` of the table is the position of the row."""
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("x,y,z\n" + "".join(f"{n},{n % 2},{n % 3 // 2}\n" for n in range(ROWS)))
    monkeypatch.setattr(loading, "content_sha256", counted := Mock(wraps=loading.content_sha256))
    return counted


def prepared(*words: str) -> Any:
    assembly = Assembly(*compose_run([*TABLE, "data.features=[x]", "data.scaling=none", *words], Path.cwd()))
    with with_shared_data(assembly):
        assembly.prepare()
    return assembly.problem


def test_each_fold_tests_its_own_rows_with_every_seed(hashing: Mock) -> None:
    def tested(fold: int, seed: int) -> list[float]:
        return prepared("data.label=y", "data.folds=3", f"data.fold={fold}", f"seed={seed}").test_x.flatten().tolist()

    alone = [tested(fold, 0) for fold in range(3)]
    assert sorted(row for rows in alone for row in rows) == list(range(ROWS))
    hashing.reset_mock()
    with sharing_data():
        assert [[tested(fold, seed) for fold in range(3)] for seed in (0, 1)] == [alone, alone]
    assert hashing.call_count == 3


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("data.label=y", "data.label=y problem=regression"),
        ("data.label=[y,z] problem=regression", "data.label=[y,z] problem.targets=multilabel"),
        ("data.label=y", "data.label=z"),
        ("data.label=y data.folds=2 data.fold=1", "data.label=y data.folds=4 data.fold=1"),
    ],
)
def test_other_targets_and_settings_get_their_own_data(first: str, second: str, hashing: Mock) -> None:
    def contents() -> list[Any]:
        problems = [prepared(*each.split()) for each in (first, second)]
        return [
            (each.data_sha256(), each.test_x.tolist(), each.test_y.dtype, each.test_y.tolist()) for each in problems
        ]

    alone = contents()
    assert alone[0] != alone[1]
    with sharing_data():
        assert contents() == contents() == alone
    assert hashing.call_count == 4


def loads(
    hashing: Mock, source: Any, within: Any = contextlib.nullcontext, other: Any = None, encoding: Any = None
) -> int:
    """Return how often two runs of one command load the data of a source, or those of an ``other`` one."""
    config = {"problem": {"_target_": "fedsim.Classification"}, "data": {"_target_": "fedsim.data.TableFile"}}
    hashing.reset_mock()
    with sharing_data(), with_shared_data(SimpleNamespace(config=config, problem=SimpleNamespace(data=source))):
        for _ in range(2):
            with within():
                loading.LOADER.get()(other or source, "classes", encoding)
    assert DATA_FOLDER.get() is None
    return hashing.call_count


def test_only_the_problems_own_source_is_shared(hashing: Mock) -> None:
    source = TableFile("rows.csv")
    assert loads(hashing, source) == 1
    assert loads(hashing, source, other=TableFile("rows.csv")) == 2
    assert loads(hashing, source, encoding=source.load().encoding) == 2
    source.lazy = True
    assert loads(hashing, source) == 2


def test_a_source_that_is_not_shared_gets_its_targets_and_encoding() -> None:
    other = TableFile("rows.csv", label="y", features=["x"], scaling="features")
    encoding = TableFile("rows.csv", label="y", features=["x"], scaling="none").load(targets="numbers").encoding
    assembly = Assembly(*compose_run(TABLE, Path.cwd()))
    with sharing_data(), with_shared_data(assembly):
        data, _ = loading.LOADER.get()(other, "numbers", encoding)
    assert (data.targets, data.train_x.max().item()) == ("numbers", pytest.approx(ROWS, abs=3))


def test_a_run_with_other_settings_of_torch_loads_its_own_data(hashing: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    def toggled() -> Any:
        monkeypatch.setattr(torch.backends.mkldnn, "deterministic", not torch.backends.mkldnn.deterministic)
        return contextlib.nullcontext()

    assert loads(hashing, TableFile("rows.csv"), toggled) == 2


@pytest.mark.parametrize("scarce", ["memory", "disk"])
@pytest.mark.parametrize("settings", [{}, {"text": "x"}], ids=["numbers", "texts"])
def test_shared_data_take_at_most_a_quarter_of_disk_and_memory(
    scarce: str, settings: dict, hashing: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("nested/train").mkdir(parents=True)
    size = Path("nested/train/rows.csv").write_text("x,y\n" + "".join(f"{n}.5,{n % 2}\n" for n in range(ROWS)))
    if not settings:
        size = ROWS * TableFile("nested").load().train_x[0].nbytes
    room = {"memory": 10**9, "disk": 10**9}
    monkeypatch.setattr(shared_data, "usable_memory", lambda: room["memory"])
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=room["disk"]))

    def beside_another_file() -> Any:
        (DATA_FOLDER.get() / "other").write_bytes(bytes(100))
        return contextlib.nullcontext()

    for spare, expected in ((0, 1), (-1, 2)):
        room[scarce] = 4 * (size + 100) + spare
        assert loads(hashing, TableFile("nested", **settings), beside_another_file) == expected


@pytest.mark.parametrize(
    ("function", "error"),
    [("torch.save", RuntimeError("full")), ("torch.save", OSError(errno.ENOSPC, "full")),
     ("tempfile.TemporaryDirectory", OSError(errno.ENOSPC, "full"))],
)  # fmt: skip
def test_with_a_full_disk_each_run_loads_its_own(
    function: str, error: Exception, hashing: Mock, monkeypatch: Any
) -> None:
    monkeypatch.setattr(function, Mock(side_effect=error))
    assert loads(hashing, TableFile("rows.csv")) == 2
