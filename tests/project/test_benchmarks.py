"""The benchmarks: all contestants do the same work on the same tensors, and both checks can fail."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from support import ROOT

import fedsim

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.benchmarks import (
    augmented_steps,
    channels_last,
    clipped_steps,
    ours,
    own_models,
    plain,
    plain_methods,
    processes,
    tables,
    targets,
    tensors,
    training,
    whole_runs,
)
from experiments.benchmarks.__main__ import main, parse
from experiments.benchmarks.class_programs import LIBRARIES
from experiments.benchmarks.contest import AVX2, Block, Contestant, Measured, contest, measure_in_turns, rounds_in
from experiments.benchmarks.own_models import ROWS
from experiments.benchmarks.workloads import WORKLOADS, Workload, from_json

TINY = Workload("tiny", "mlp", clients=6, cohort=3, samples=8, batch=4, sets=6)


def naive_model(workload: Workload, path: Path, rounds: int = 1) -> np.ndarray:
    loop = plain_methods.loop_for(workload, plain.Tensors(path), plain.build(workload))
    for _ in range(rounds):
        loop.round()
    return loop.model()


def our_model(workload: Workload, path: Path, rounds: int = 1) -> np.ndarray:
    run = fedsim.simulate(
        ours.strategy_of(workload),
        ours.problem_of(workload, plain.Tensors(path)),
        stop=fedsim.Stop(rounds=rounds),
        clients=workload.clients,
        cohort=workload.cohort,
        eval_every=0,
    )
    return torch.cat([part.reshape(-1) for part in run.model.values()]).numpy()


# ---- the same work -------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [name for name in WORKLOADS if name not in ("W1b", "W1c", "W2b", "W4")])
def test_the_naive_loop_equals_fedsim_after_rounds_on_whole_batches(name: str, tmp_path: Path) -> None:
    workload = replace(WORKLOADS[name], cohort=2 if name == "W2a" else 10).without_randomness()
    path = tensors.write(workload, tmp_path)
    theirs, own = (model(workload, path, training.CHECKED_ROUNDS) for model in (naive_model, our_model))
    start = torch.cat([part.reshape(-1) for part in plain.Tensors(path).initial.values()]).numpy()
    assert np.abs(theirs - start).max() > 100 * training.AGREEMENT  # something was learnt
    assert np.abs(theirs - own).max() <= training.AGREEMENT


@pytest.mark.parametrize(
    ("name", "constant", "without"),
    [
        ("momentum", "plain.MOMENTUM", 0.0),
        ("momentum", "plain.WEIGHT_DECAY", 0.0),
        ("fedsam", "plain.SAM_RADIUS", 0.0),
        ("scaffold", "plain_methods.ScaffoldLoop", plain.NaiveLoop),
        ("scaffold_m", "plain_methods.BETA", 1.0),
        ("fedadmm", "plain_methods.PENALTY", 0.01),
        ("dfedsam_mgs", "plain_methods.GOSSIP_STEPS", 1),
    ],
)
def test_the_check_notices_a_loop_without_a_part_of_its_method(
    name: str, constant: str, without: object, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    workload = WORKLOADS[name].without_randomness()
    path = tensors.write(workload, tmp_path)
    complete = naive_model(workload, path, training.CHECKED_ROUNDS)
    monkeypatch.setattr(f"experiments.benchmarks.{constant}", without)
    assert np.abs(naive_model(workload, path, training.CHECKED_ROUNDS) - complete).max() > 2 * training.AGREEMENT


def test_one_step_of_the_naive_loop_is_what_calculus_says(tmp_path: Path) -> None:
    workload = replace(TINY, model="logistic", clients=1, cohort=1, sets=1, batch=TINY.samples)
    path = tensors.write(workload, tmp_path)
    given = plain.Tensors(path)
    x = given.x[0].reshape(workload.samples, -1).double()
    weight, bias = (part.double() for part in given.initial.values())
    residual = torch.softmax(x @ weight.T + bias, dim=1) - torch.eye(10, dtype=torch.float64)[given.y[0]]
    residual *= workload.lr / workload.samples
    expected = torch.cat([(weight - residual.T @ x).reshape(-1), bias - residual.sum(dim=0)])
    assert np.abs(naive_model(workload, path) - expected.numpy()).max() < 1e-6


def test_both_do_as_many_local_steps_on_as_many_examples(tmp_path: Path) -> None:
    workload = replace(TINY, samples=9)  # the last batch is smaller
    seen: list[int] = []

    class Counting(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = plain.build(workload)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            seen.append(len(x))
            return self.inner(x)

    given = plain.Tensors(tensors.write(workload, tmp_path))
    plain.train(Counting(), *given.examples_of(0), workload)
    rule = fedsim.LocalSGD(lr=workload.lr, batch_size=workload.batch)
    assert seen == [4, 4, 1]
    assert len(seen) == workload.local_steps == rule.local_steps(np.array([0]), np.array([9]))[0]


def test_the_workload_tensors_are_the_same_for_all(tmp_path: Path) -> None:
    workload = replace(TINY, clients=12)  # two clients to each holding
    path = tensors.write(workload, tmp_path)
    assert tensors.write(workload, tmp_path).read_bytes() == path.read_bytes()
    given = plain.Tensors(path)
    problem = ours.problem_of(workload, given)
    problem.prepare(workload.clients, fedsim.core.randomness.Randomness(3))
    for client in range(workload.clients):
        theirs, own = given.examples_of(client), problem.examples(client)
        assert torch.equal(theirs[0], own[0])
        assert torch.equal(theirs[1], own[1])
    assert torch.equal(problem.initial(), torch.cat([part.reshape(-1) for part in given.initial.values()]))


@pytest.mark.parametrize("name", ["W1a", "W2a", "W3", "lenet", "W4"])
def test_the_plain_module_is_fedsims(name: str) -> None:
    workload = WORKLOADS[name]
    theirs, own = plain.build(workload), tensors.module_of(workload)
    shapes = [{key: part.shape for key, part in module.state_dict().items()} for module in (theirs, own)]
    assert shapes[0] == shapes[1]
    theirs.load_state_dict(own.state_dict())
    x = torch.from_numpy(tensors.make(replace(workload, sets=1, samples=3))["x"][0])
    assert torch.equal(theirs(x), own(x))


def test_a_workload_survives_its_way_to_another_process() -> None:
    for workload in WORKLOADS.values():
        assert from_json(workload.to_json()) == workload


def test_images_are_framed_with_zeros_for_larger_models() -> None:
    small = tensors.make(TINY)["x"]
    large = tensors.make(replace(TINY, shape=(3, 32, 32)))["x"]
    assert large.shape == (6, 8, 3, 32, 32)
    for channel in range(3):
        assert np.array_equal(large[:, :, channel, 2:30, 2:30], small[:, :, 0])
    assert not large[:, :, :, :2].any()


def test_adapters_import_no_fedsim() -> None:
    folder = ROOT / "experiments" / "benchmarks"
    reached, waiting = set(), ["flwr_adapter", "pfl_adapter"]
    while waiting:
        name = waiting.pop()
        reached.add(name)
        for node in ast.walk(ast.parse((folder / f"{name}.py").read_text())):
            modules = [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            modules += [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            assert not any(module.partition(".")[0] == "fedsim" for module in modules), name
            waiting += [each.rpartition(".")[2] for each in modules if each.startswith("experiments.benchmarks.")]
        waiting = [each for each in waiting if each not in reached]
    assert reached == {"flwr_adapter", "pfl_adapter", "commands", "plain", "workloads"}


# ---- measuring -----------------------------------------------------------------------------------


PUPIL = """
import numpy as np
from experiments.benchmarks.commands import Commands

commands, held = Commands(), bytearray(10**8)
print("not an answer")
for _, workload in commands.runs():
    done = 0
    while count := commands.next_rounds(lambda: np.array([done, workload.clients])):
        done += count
        commands.answer(tasks=2 * count)
    commands.answer(done=done)
"""


def test_a_contestant_does_what_it_is_told_and_leaves() -> None:
    with contest([Contestant("pupil", [sys.executable, "-c", PUPIL])]) as (pupil,):
        pupil.begin(Path(), replace(TINY, clients=3))
        assert pupil.train(5).tasks == 10
        assert pupil.model().tolist() == [6, 3]  # begin() has trained the first round
        process = pupil._process.pid
        pupil.begin(Path(), TINY)
        assert pupil.model().tolist() == [1, 6]
        pupil.measure_memory(4)
        assert 1e8 < pupil.peak < 2e8
        assert pupil.finish() == {"done": 5}
        assert pupil._process.pid == process
    assert processes.tree(process) == []


class Steady(Contestant):
    """Needs a hundredth of a second for each round, and ``warm_up`` more for the first."""

    def train(self, rounds: int) -> Block:
        first, self.warm_up = self.warm_up, 0.0
        return Block(0.01 * rounds + first, 0.0, rounds)


def test_blocks_last_about_as_long_as_wanted_and_one_round_at_least() -> None:
    assert rounds_in(2.0, Steady("steady", [])) == 200
    assert rounds_in(2.0, Steady("steady", [], warm_up=0.1)) == 200
    assert rounds_in(0.001, Steady("steady", [])) == 1


def test_contestants_take_turns_and_are_compared_within_a_repeat() -> None:
    contestants = [Contestant(name, [sys.executable, "-c", PUPIL]) for name in ("first", "second")]
    with contest(contestants):
        for each in contestants:
            each.begin(Path(), TINY)
        measured = measure_in_turns(contestants, repeats=3, seconds=0.0, minimum=2)
    assert list(measured) == ["first", "second"]
    assert measured["first"].speed("wall") == 1.0
    for each in measured.values():
        assert [block.tasks for block in each.blocks] == [4, 4, 4]
        assert each.reference == measured["first"].blocks
        assert each.peak > 1e8


def test_contestants_in_processes_of_their_own_agree_and_leave_nobody_behind(tmp_path: Path) -> None:
    workload = TINY.without_randomness()
    path = tensors.write(workload, tmp_path)
    with contest(training.contestants_for(["inline"], {})) as contestants:
        assert training.check_agreement(contestants, WORKLOADS["scaffold"], tmp_path) <= training.AGREEMENT
        training.begin(contestants, workload, tmp_path)
        blocks = [each.train(3) for each in contestants]
        models = [each.model() for each in contestants]
        ids = [each._process.pid for each in contestants]
        assert all(processes.tree(each) for each in ids)
    assert [block.tasks for block in blocks] == [9, 9]
    assert all(block.wall > 0 and block.cpu > 0 for block in blocks)
    assert np.abs(models[0] - models[1]).max() <= training.AGREEMENT
    assert np.abs(models[0] - naive_model(workload, path, rounds=4)).max() <= training.AGREEMENT  # and begin()
    assert not any(processes.tree(each) for each in ids)


def test_a_contestant_that_fails_says_why() -> None:
    broken = Contestant("broken", [sys.executable, "-c", "raise ValueError('no such thing')"])
    with pytest.raises(RuntimeError, match=r"(?s)broken has ended.*no such thing"), contest([broken]):
        broken.begin(Path(), TINY)


def test_processor_time_and_memory_of_a_process_and_its_child() -> None:
    work = "sum(range(3 * 10**6)); held = bytearray(10**8)"
    child = (
        f"import subprocess, sys; subprocess.run([sys.executable, '-c', {work + '; print(1, flush=True); input()'!r}])"
    )
    with subprocess.Popen([sys.executable, "-c", child], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        both = processes.tree(process.pid)
        assert len(both) == 2
        assert processes.cpu_seconds(both) > processes.cpu_seconds(both[:1]) > 0
        assert 1e8 < processes.memory_bytes(both) < 2e8
        assert processes.memory_bytes(both[:1]) < 1e8
        process.communicate(b"\n")
    assert processes.tree(process.pid) == []


def test_speeds_are_medians_of_ratios_within_repeats() -> None:
    # The machine was slow in the second repeat: ratios of medians would be off.
    own = [Block(1.0, 2.0, 10), Block(10.0, 20.0, 10), Block(1.0, 4.0, 20)]
    other = [Block(3.0, 2.0, 10), Block(20.0, 60.0, 10), Block(4.0, 8.0, 10)]
    measured = Measured("ours", 0.0, own, other)
    assert measured.speed("wall") == pytest.approx(3.0)  # of 3, 2, 8
    assert measured.speed("cpu") == pytest.approx(3.0)  # of 1, 3, 4
    assert measured.seconds_per_task("wall") == 0.1


def test_the_gain_of_a_second_worker_is_that_of_the_blocks() -> None:
    workload = next(iter(WORKLOADS.values()))
    walls = (0.4, 0.5, 0.3), (0.2, 0.25, 0.3)  # the medians come from different repeats
    one, two = ([Block(wall, 0.0, workload.cohort) for wall in each] for each in walls)
    line = tables.workers_line(workload, Measured("one", 0.0, one, one), Measured("two", 0.0, two, one))
    assert "400.0 ms with one Ray worker and 250.0 ms with two (the median of each)." in line
    assert line.endswith("two are 2.00 times as fast (the median of these ratios).")


def test_channels_last_is_compared_with_both_loops(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(channels_last, "check_agreement", lambda *_: 0.0)
    monkeypatch.setattr(channels_last, "both", lambda *given: (6.0, 4.0) if "--channels-last" in given else (8.0, 7.0))
    report = tables.Report()
    channels_last.measure_channels_last(report, list(channels_last.ROWS), tmp_path)
    assert report.results == dict.fromkeys(channels_last.ROWS, 2.0)
    assert report.results.keys() <= targets.KEYS
    assert report.sections[-1].replace(" ", "").endswith("|8.0|6.0|7.0|4.0|2.00|1.50|")


def test_schedules_are_timed_from_a_warm_start_to_the_last_table(tmp_path: Path) -> None:
    rates = whole_runs.schedule("fedbuff", 10, 0.2, str(tmp_path / "out"))
    assert 100 < rates["wall"] < 10**6
    assert 100 < rates["cpu"] < 10**6
    assert (tmp_path / "out" / "manifest.json").exists()


# ---- targets and report --------------------------------------------------------------------------


def test_the_gate_fails_below_sixty_per_cent_and_passes_above() -> None:
    assert targets.missed({"W1a": 0.61 * 4.5, "million": 2.0 / 0.61}) == []
    (line,) = targets.missed({"W1a": 0.59 * 4.5, "W3": 4.0})
    assert line == "W1a inline, speed per core: 2.655 x naive is 59% of the target 4.5"
    (line,) = targets.missed({"million": 2.0 / 0.59})  # a limit: more is worse
    assert line.startswith("a million clients")
    assert len(targets.missed({"W1a": float("nan")})) == 1
    with pytest.raises(KeyError):
        targets.missed({"no such result": 1.0})


@pytest.mark.parametrize(("result", "status"), [(2.6, 1), (2.8, 0)])
def test_only_a_long_run_fails_for_a_missed_target(
    result: float, status: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def measure(report: tables.Report, *_: object) -> None:
        report.results["W1a"] = result

    monkeypatch.setattr("experiments.benchmarks.__main__.measure", measure)
    assert main(["--table", str(tmp_path / "report.md")]) == status
    assert ("below 60%" in capsys.readouterr().err) == bool(status)
    assert main(["--short"]) == 0
    assert f"{result:.2f}" in (tmp_path / "report.md").read_text()


@pytest.mark.parametrize("off", [1e-4, float("nan")])
def test_a_run_fails_if_one_model_disagrees(off: float, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    class Finished(Contestant):
        def begin(self, tensors: Path, workload: Workload) -> None:
            pass

        def train(self, rounds: int) -> Block:
            return Block(1.0, 1.0, rounds)

        def model(self) -> np.ndarray:
            return np.array([0.0, off if self.name == "ray:2" else 1e-6])

    monkeypatch.setattr(training, "naive", lambda: Finished("naive", []))
    monkeypatch.setattr(training, "ours", lambda pool: Finished(pool, []))
    assert training.check_agreement(training.contestants_for(["inline", "torch"], {}), TINY, tmp_path) == 0
    monkeypatch.setitem(WORKLOADS, "W1a", TINY)
    with pytest.raises(RuntimeError, match="tiny: the model of ray:2 differs from the naive loop by"):
        main(["--short", "--only", "W1a"])


def test_avx2_sets_the_limits_before_anything_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in AVX2:
        monkeypatch.setenv(name, "default")
    seen = {}
    monkeypatch.setattr("experiments.benchmarks.__main__.measure", lambda *_: seen.update(os.environ))
    assert main(["--avx2", "--short"]) == 0
    assert AVX2.items() <= seen.items()


def test_every_workload_has_a_target() -> None:
    assert targets.SPEEDS.keys() == WORKLOADS.keys()
    assert targets.OWN_SPEEDS.keys() == ROWS.keys()


def test_an_own_model_is_timed_only_if_it_is_the_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    row = replace(ROWS["own_mlp"], cohort=2, steps=2, rounds=1)
    assert own_models.measure(row)["difference"] < 1e-3
    plain_round = own_models.plain_round
    monkeypatch.setattr(own_models, "plain_round", lambda model, batches, *more: plain_round(model, batches[:1], *more))
    with pytest.raises(RuntimeError, match="the models differ"):
        own_models.measure(row)


def test_an_update_keeps_the_other_rows_and_sections(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def measure(report: tables.Report, parts: list[str], *_: object) -> None:
        report.add(*(f"## {part}: measured\n\namong {len(parts)}" for part in parts))
        report.results |= dict.fromkeys(parts, 10.0 * len(parts))

    monkeypatch.setattr("experiments.benchmarks.__main__.measure", measure)
    path = tmp_path / "report.md"
    main(["--only", "W1a,W3,lenet", "--table", str(path)])
    for _ in range(2):
        main(["--only", "W3,lstm", "--update", str(path)])
    text = path.read_text()
    expected = [("W1a", "3"), ("W3", "2"), ("lenet", "3"), ("lstm", "2")]
    assert re.findall(r"## (\w+): measured\s+among (\d)", text) == expected
    assert re.findall(r"\| (\w+) inline.* (\d)0.00 ", text) == expected
    assert text.count("Machine: ") == len(expected)


def test_each_row_keeps_its_machine(tmp_path: Path) -> None:
    def measured_on(machine, names):
        report = tables.Report(machine=machine)
        report.add("# Benchmarks", "## Classes", tables.markdown(["", "speed"], [[name, "1"] for name in names]))
        (report.update if path.exists() else report.write)(path)
        return re.findall("Machine.*", path.read_text())

    path = tmp_path / "report.md"
    assert measured_on("A", "xyz") == ["Machine: A."]
    assert measured_on("B", "yw") == ["Machine of rows 1, 3: A.", "Machine of rows 2, 4: B."]
    assert measured_on("C", "xyz") == ["Machine of rows 1, 2, 3: C.", "Machine of row 4: B."]
    assert measured_on("C", "w") == ["Machine: C."]


@pytest.mark.parametrize("method", clipped_steps.METHODS)
def test_the_loop_with_clipping_trains_the_same_model(method: str) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(3072, 10))
    assert clipped_steps.measure_once(method, "auto", model)["difference"] < 1e-3


@pytest.mark.skipif(not LIBRARIES.is_dir(), reason="make setup installs torchvision")
def test_the_loop_with_torchvisions_transforms_trains_the_same_model() -> None:
    command = f"import torch, {augmented_steps.__name__} as x; torch.manual_seed(0); print(x.disagreement())"
    # In another process, because transformers fails once this torchvision can be imported.
    done = subprocess.run([sys.executable, "-c", command], cwd=ROOT, check=True, stdout=subprocess.PIPE)
    assert float(done.stdout) < augmented_steps.AGREEMENT


def test_every_part_can_be_asked_for_and_no_other(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse(["--only", "W3,start"]).only == ("W3", "start")
    for wrong in (["--only", "W9"], ["--repeats", "0"], ["--flwr-python", "/no/python"], ["--table", "/no/folder/x"]):
        with pytest.raises(SystemExit) as left:
            parse(wrong)
        assert left.value.code == 2
    assert "W9: must be some of W1a" in capsys.readouterr().err


def test_tables_line_up() -> None:
    text = tables.markdown(["", "n"], [["one", "1"], ["eleven", "11"]])
    assert text.splitlines() == ["|        |  n |", "| :----- | -: |", "| one    |  1 |", "| eleven | 11 |"]
