"""With graphs, the texts of ``model=huggingface`` are padded to a few lengths, and nothing else changes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support import needs, text_tasks
from support.graph_problems import pool_on

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.training.lanes.lanes import Lanes

pytestmark = [needs("transformers"), needs("peft")]

ANSWERS = "data.prompt=prompt data.answer=answer"
TASKS = {
    "classes": "model.name=bert data.text=prompt data.label=answer model.lora=2",
    "classes at the last token": "model.name=gpt2 data.text=prompt data.label=answer",
    "answers": f"model.name=llama {ANSWERS}",
    "pairs": f"model.name=t5 {ANSWERS}",
    "tags": "model.name=bert data.text=words data.tags=tags",
}
COMMON = (
    "data=table data.path=rows data.client=site partition=natural model=huggingface clients=2 cohort=2 rounds=1 "
    "problem.validation=0 local.steps=1 local.batch_size=2 local.lr=0.1 compute=devices"
)


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return text_tasks.save_inputs(tmp_path_factory.mktemp("texts"))


@pytest.fixture
def lengths(inputs: Path, monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The numbers of tokens and of their labels in all batches that lanes get."""
    found: set[int] = set()
    compute = Lanes.compute

    def noting(lanes: Lanes, rows: Any) -> None:
        tensors = (each for row in rows for each in (*row.inputs.kwargs.values(), row.targets))
        found.update(each.shape[1] for each in tensors if each.ndim == 2)
        compute(lanes, rows)

    monkeypatch.chdir(inputs)
    monkeypatch.setattr(Lanes, "compute", noting)
    return found


def run(settings: str, device: torch.device, graphs: bool = True, out: Path | None = None) -> fedsim.Run:
    assembly = Assembly(*compose_run(f"{COMMON} {settings}".split(), Path.cwd()))
    return fedsim.simulate(**assembly.arguments() | {"pool": pool_on(device, graphs=graphs), "out": out})


@pytest.mark.parametrize("task", TASKS)
def test_padding_changes_neither_the_model_nor_the_costs(task: str, device: torch.device, lengths: set[int]) -> None:
    padded, plain = (run(TASKS[task], device, graphs) for graphs in (True, False))
    assert lengths == {32}
    torch.testing.assert_close(padded.model, plain.model, rtol=0, atol=1e-5)
    costs = ["time", "example_gradients", "up_bytes"]
    assert padded.metrics[costs].equals(plain.metrics[costs])
    assert padded.manifest["data_sha256"] == plain.manifest["data_sha256"]


def test_padding_ends_at_the_last_position_of_the_model(device, lengths: set[int], monkeypatch) -> None:
    monkeypatch.setattr("fedsim.training.lanes.trainer.LENGTH_STEP", 64)
    run("model.name=gpt2 data.text=prompt data.label=answer problem.targets=sequence", device)
    assert lengths == {48}


def test_the_log_says_that_graphs_compute_the_padding(device, lengths: set[int], tmp_path: Path) -> None:
    run(TASKS["answers"], device, out=tmp_path)
    assert "for the graphs, steps compute the padded model instead" in (tmp_path / "run.log").read_text()
