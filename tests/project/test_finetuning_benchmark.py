"""The benchmark of fine-tuning: both sides do the same work, and only the timed turns count."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest
import torch
from support import ROOT, text_tasks

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.benchmarks import finetuning, targets
from experiments.benchmarks.__main__ import main, parse
from experiments.benchmarks.finetuning import Cost
from experiments.benchmarks.finetuning_rows import ROWS, Row, write_examples
from experiments.benchmarks.taking_turns import run_to_end, started
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command


@pytest.fixture
def reviews(tmp_path: Path) -> Path:
    (folder := tmp_path / "reviews").mkdir()
    pd.DataFrame({"text": text_tasks.rows(64).prompt + " yes"}).to_csv(folder / "train.csv", index=False)
    return folder


def tiny_row(kind: str, folder: Path) -> Row:
    text_tasks.tiny_model(kind).save_pretrained(folder / kind)
    tokenizer = text_tasks.tokenizer(kind)
    if kind == "llama":  # as SmolLM2's: it has a token for padding, and a turn ends as a text does
        tokenizer.pad_token, tokenizer.eos_token = "<pad>", "<end>"
    tokenizer.save_pretrained(folder / kind)
    task = "texts" if kind == "bert" else "answers"
    return Row(kind, str(folder / kind), task, batch=2, cohort=4, steps=1, rounds=2, tests=6, length=48)


@pytest.mark.parametrize("kind", ["bert", "llama", "t5"])
def test_the_loop_has_the_batches_of_fedsims_clients(kind: str, reviews: Path, tmp_path: Path) -> None:
    from experiments.benchmarks.finetuning_loop import Loop

    row = tiny_row(kind, tmp_path)
    write_examples(row, reviews, tmp_path)
    assembly, loop = Assembly(*compose_command(finetuning.settings(row, tmp_path), "")), Loop(row, tmp_path)
    assembly.prepare()
    problem = assembly.problem
    for client in range(row.clients):
        inputs, labels = problem.train_x.read(problem.rows(client))
        assert torch.equal(inputs["input_ids"], loop.batch_of(client)["input_ids"])
        assert torch.equal(labels, loop.batch_of(client)["labels"])
    assert len(problem.initial()) == sum(each.numel() for each in loop.trained)
    if row.task == "answers":  # a classifier has a random head
        ours, theirs = problem.evaluate(problem.initial()), loop.evaluate()
        assert {name: ours[name] for name in theirs} == pytest.approx(theirs, rel=1e-5)


@pytest.mark.parametrize(("timed", "rounds", "evaluations"), [("steps", [1, 2, 3], 0), ("evaluation", [0, 0, 0], 1)])
def test_a_turn_of_fedsim_is_one_round_or_evaluation(timed, rounds, evaluations, reviews, tmp_path, monkeypatch):
    from fedsim.simulation.engine import Simulation

    row, runs, turns, run = replace(tiny_row("llama", tmp_path), timed=timed), [], [], Simulation.run

    def end_turn() -> None:
        turns.append((runs[0].round, len(runs[0].evaluation.log)))
        if len(turns) > row.rounds:
            raise SystemExit

    monkeypatch.setattr(Simulation, "run", lambda sim, *more, **named: runs.append(sim) or run(sim, *more, **named))
    monkeypatch.setattr(finetuning, "end_turn", end_turn)
    write_examples(row, reviews, tmp_path)
    with pytest.raises(SystemExit):
        finetuning.run_in_turns(row, tmp_path)
    assert turns == [(each, evaluations * number) for number, each in enumerate(rounds, 1)]


def test_both_whole_programs_save_their_adapters(reviews: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    costs = finetuning.measure(replace(tiny_row("llama", tmp_path), timed="whole"), reviews, tmp_path)
    assert all(each.seconds > 0 and each.peak > 1e8 for each in costs)
    sizes = [(tmp_path / each / "adapter_model.safetensors").stat().st_size for each in ("loop", "run/pretrained")]
    assert sizes[0] == sizes[1]


def test_a_program_runs_only_in_its_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    code = (
        "from experiments.benchmarks.taking_turns import end_turn\n"
        "end_turn(); print('first', flush=True); memory = b'x' * 10**8; del memory\n"
        "end_turn(); raise SystemExit('second')"
    )
    with started([sys.executable, "-c", code], log := tmp_path / "side.log") as program:
        program.turn()
        start, small = program.seconds, program.peak
        assert not log.read_text()
        assert program.turn() == pytest.approx(program.seconds - start)
        assert log.read_text() == "first\n"
        assert small < 1e8 < program.peak
        with pytest.raises(RuntimeError, match="side: status 1: first\nsecond"):
            run_to_end([program], 60.0)


@pytest.mark.parametrize(
    ("processor", "options", "target"),
    [("AMD EPYC", [], "2.5"), ("AMD EPYC", ["--avx2"], "1.6"), ("Intel Xeon", [], "1.6")],
)
def test_rows_enter_a_report_one_by_one_with_the_targets_of_the_processor(
    processor, options, target, reviews, tmp_path, monkeypatch
):
    monkeypatch.setattr("os.environ", {"ATEN_CPU_CAPABILITY": "avx512"})
    monkeypatch.setattr(finetuning, "processor", lambda: processor)
    monkeypatch.setattr(finetuning, "_download", lambda model: None)
    monkeypatch.setattr(finetuning, "measure", lambda *_: (Cost(6.0, 7 * 10**8), Cost(2.0, 8 * 10**8)))
    path = tmp_path / "report.md"
    for name, option in (("minilm_steps", "--table"), ("t5_steps", "--update")):
        assert main(["--only", name, "--reviews", str(reviews), option, str(path), *options]) == 0
    lines = [line.split("|")[2:-1] for line in path.read_text().splitlines() if "_steps" in line]
    assert [[cell.strip() for cell in cells[:-1]] for cells in lines] == [
        *2 * [["6.0", "2.0", "3.00", "700"]],
        *sorted([[f"at least {target} x loop", "3.00"], ["at least 0.95 x loop", "3.00"]], reverse=True),
    ]


def test_the_rows_need_the_reviews_and_are_not_in_the_short_form(reviews: Path, capsys) -> None:
    assert targets.AMD_SPEEDS.keys() < targets.FINETUNING_SPEEDS.keys() == ROWS.keys()
    assert parse(["--only", "W3,finetuning", "--reviews", str(reviews)]).only == ("W3", *ROWS)
    assert ROWS.keys() < set(parse(["--reviews", str(reviews)]).only)
    assert ROWS.keys().isdisjoint(parse(["--short", "--reviews", str(reviews)]).only)
    assert ROWS.keys().isdisjoint(parse(["--reviews", "nowhere"]).only)
    assert "Fine-tuning is not measured" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        parse(["--only", "minilm_run", "--reviews", "nowhere"])
    assert "--reviews nowhere: has no train.csv" in capsys.readouterr().err
