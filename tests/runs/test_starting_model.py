"""Runs that start from the model of another one: ``initial=FILE``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.grids import deployed, grid_of

from fedsim.cli.main import main
from fedsim.flower.messages import TRAIN, unpack_tensors
from fedsim.runs import load

QUICK = ["data=digits", "model=logistic", "clients=5", "cohort=5", "rounds=2", "local.steps=2", "network=none"]


@pytest.fixture
def before(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The model of a short run, in the working folder."""
    monkeypatch.chdir(tmp_path)
    assert main(["run", *QUICK, "out=before"]) == 0
    return Path("before/model.safetensors")


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff", "scaffold", "dfedavg"])
def test_a_run_starts_where_the_other_ended(before: Path, strategy: str) -> None:
    assert main(["run", *QUICK, f"strategy={strategy}", f"initial={before}", "out=after"]) == 0
    first, last = load("after"), load("before")
    assert first.metrics["accuracy"].iloc[0] == last.metrics["accuracy"].iloc[-1] > last.metrics["accuracy"].iloc[0]
    assert first.manifest["initial_sha256"] == last.manifest["model_sha256"]


def test_a_deployment_sends_the_model_to_its_nodes(tmp_path: Path) -> None:
    model = {"x": torch.arange(20, dtype=torch.float64)}
    save_file(model, tmp_path / "model.safetensors")
    grid = grid_of(tmp_path, f"initial={tmp_path / 'model.safetensors'}", "rounds=1")
    deployed(grid)
    sent = [
        unpack_tensors(each.content, "start")["start"] for each in grid.pushed if each.metadata.message_type == TRAIN
    ]
    assert all(torch.equal(each, model["x"]) for each in sent[:3])  # one for each node


WRONG: dict[str, tuple[Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]], str]] = {
    "another shape": (lambda model: {**model, "1.bias": torch.zeros(3)}, "'1.bias' has the shape [3], must be [10]"),
    "another dtype": (
        lambda model: {**model, "1.bias": model["1.bias"].double()},
        "'1.bias' has the dtype torch.float64",
    ),
    "not finite": (lambda model: {**model, "1.bias": model["1.bias"] * torch.nan}, "'1.bias' has non-finite values"),
    "one more": (lambda model: {**model, "more": torch.zeros(3)}, "has 'more', which the model lacks"),
    "one less": (lambda model: {"1.weight": model["1.weight"]}, "lacks the tensor '1.bias'"),
}


@pytest.mark.parametrize("command", ["run", "deploy"])
def test_a_model_that_does_not_fit_is_refused_in_one_line(
    before: Path, command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    model = load_file(before)
    said = {
        "nowhere": "is not a file",
        "before": "is not a file",
        "garbage": "cannot be read",
        "''": "must be the path",
    }
    Path("garbage").write_bytes(b"\xff" * 100)
    for name, (change, wrong) in WRONG.items():
        save_file(change(model), name.replace(" ", "_"))
        said[name.replace(" ", "_")] = wrong
    capsys.readouterr()
    there = sorted(Path().iterdir())
    for name, wrong in said.items():
        assert main([command, *QUICK, f"initial={name}", "out=after"]) == 2
        shown = capsys.readouterr().err
        assert shown.startswith(f"fedsim: initial={name.strip(chr(39))}: {wrong}")
        assert shown.count("\n") == 1
    assert sorted(Path().iterdir()) == there
