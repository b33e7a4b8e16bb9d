"""A sweep of fedsim 0.1 goes on with its reading of a table, in which a column of ids was a feature."""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors.torch import load_file

from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.data.encoding import EARLIER
from fedsim.runs import load_all

TABLE = ["data=table", "data.path=a.csv", "partition=iid", "clients=2", "cohort=2", "model=logistic", "rounds=1"]


@pytest.fixture(autouse=True)
def begun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two tables, and a sweep whose first run has read one of them in the earlier way."""
    monkeypatch.chdir(tmp_path)
    for name, rows in (("a", 60), ("b", 70)):
        lines = (f"{i},{i * 7 % 11},{int(i * 7 % 11 > 5)}\n" for i in range(1, rows))
        Path(f"{name}.csv").write_text("id,x,label\n" + "".join(lines))
    assembly = Assembly(*compose_run([*TABLE, "out=sweep/first"], tmp_path))
    assembly.problem.given_encoding = EARLIER  # type: ignore[attr-defined]
    assembly.run()


def features() -> dict[str, int]:
    """The number of inputs of each run's model."""
    models = {path.parent.name: load_file(path) for path in Path("sweep").glob("*/model.safetensors")}
    return {name: next(each.shape[1] for each in model.values() if each.ndim == 2) for name, model in models.items()}


def sweep(*words: str, launcher: str = "basic") -> int:
    keys = {each.partition("=")[0] for each in words}
    table = [each for each in TABLE if each.partition("=")[0] not in keys]
    return main(["run", "-m", f"hydra/launcher={launcher}", *table, *words, "out=sweep"])


@pytest.mark.parametrize("launcher", ["basic", "fedsim"])
def test_runs_that_had_not_started_get_the_reading_of_the_others(
    launcher: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        assert sweep("data.path=a.csv,b.csv", "seed=0,1", launcher=launcher) == 0
        assert list(features().values()) == [2] * 4
    assert "reads its data as fedsim 0.1 did" in capsys.readouterr().err
    assert len({run.manifest["data_sha256"] for run in load_all(["sweep"])}) == 2


@pytest.mark.parametrize("word", ["data.path=b.csv", "overwrite=true"])
def test_other_data_and_a_new_start_get_the_present_reading(word: str) -> None:
    assert sweep(word) == 0
    assert sorted(features().values()) == ([1] if word == "overwrite=true" else [1, 2])


def test_a_changed_table_is_still_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    Path("a.csv").write_text(Path("b.csv").read_text())
    assert sweep("seed=0,1") == 2
    assert "has a run on other data" in capsys.readouterr().err
    assert features() == {"first": 2}
