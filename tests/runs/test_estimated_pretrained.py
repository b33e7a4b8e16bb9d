"""The estimate of the disk space includes the folders ``pretrained``."""

from __future__ import annotations

from pathlib import Path

import pytest
from support import text_tasks

from fedsim import simulate
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.runs.estimates.pilot import Pilot
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.estimates.totals import Remaining, add_up


@pytest.mark.parametrize("trained", [["model.lora=2"], [], ["model.lora=2", "strategy=flora"]])
def test_the_estimate_has_the_size_of_a_run_with_a_last_and_a_best_model(trained: list[str], tmp_path: Path) -> None:
    inputs, model = text_tasks.save_inputs(tmp_path), text_tasks.tiny_model("llama")
    model.config.intermediate_size = 2**15  # so that the weights outweigh all other files
    type(model)(model.config).save_pretrained(inputs / "llama")
    words = (
        f"data=table data.path={inputs / 'rows'} data.prompt=prompt data.answer=answer model=huggingface "
        f"model.name={inputs / 'llama'} partition=iid clients=2 cohort=2 rounds=1 local.steps=1 "
        f"problem.validation=0.25 out={tmp_path / 'run'}"
    ).split()
    cost = Pilot(0.0).run(simulate, Assembly(*compose_command([*words, *trained], "")).arguments())
    Assembly(*compose_command([*words, *trained], "")).run()
    assert (tmp_path / "run/best_pretrained").is_dir()
    files = {each.stat().st_ino: each.stat().st_size for each in (tmp_path / "run").rglob("*") if each.is_file()}
    assert cost.files + cost.base_model == pytest.approx(sum(files.values()), rel=0.02)


def test_runs_with_one_base_model_store_it_once() -> None:
    runs = [Remaining("a", RunCost(1, 1, files=1, base_model=each)) for each in (500, 500, 500, 90)]
    assert add_up(runs, 1, ["a"]).total.disk == 4 + 500 + 90
