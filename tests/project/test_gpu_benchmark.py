"""The benchmark of ``make gpu``, at a tiny size on the CPU: its loops are fedsim's methods, and each row works."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support import ROOT
from support.second_device import pool_on_device, second_device
from torch import nn

import fedsim

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.benchmarks import __main__ as benchmarks
from experiments.benchmarks.gpu import command, jobs, study, turns, user_models
from experiments.benchmarks.gpu.batches import AugmentedBatches, Batches
from experiments.benchmarks.gpu.cases import Case, Setting
from experiments.benchmarks.gpu.images import write_stand_in
from experiments.benchmarks.gpu.loops import trained_tensors
from experiments.benchmarks.gpu.report import speed_cells, sweep_cells
from experiments.benchmarks.gpu.rows import ROWS, Result, measure_row, share_outside_steps
from experiments.benchmarks.gpu.study import LENET, study_case
from experiments.benchmarks.gpu.turns import Plan, Timings, Turn, Turns
from fedsim.data.batching.augmentation import augmented

WHOLE_BATCHES = LENET | {
    "data.augment": None, "local.batch_size": 5, "local.lr": 0.1, "local.weight_decay": 0.02, "local.clip": 0.1,
    "schedule.factor": 0.8,
}  # fmt: skip
"""Nothing in a step is random, and each term of the step matters."""

ONE_GROUP = {"strategy.staleness": "constant", "availability.p": 1, "cohort": 4, "strategy.min_steps": 2}


@pytest.fixture
def setting(tmp_path: Path) -> Setting:
    return Setting("cpu", tmp_path, write_stand_in(tmp_path / "images", 4), short=True)


def difference(case: Case, rounds: int) -> float:
    """The distance between the models of fedsim and the loop, relative to the loop's change."""
    initial = []

    def loop(problem):
        rival = case.rivals["loop"](problem)
        initial.append(nn.utils.parameters_to_vector(rival.loop.model))
        return rival

    observer = Turns(Plan(warm_up=0, turns=rounds), "cpu", {"loop": loop})
    model = case.run(observer).model
    own = observer.rivals["loop"].loop
    ours = nn.utils.parameters_to_vector(model[name] for name in trained_tensors(own.module))
    theirs = nn.utils.parameters_to_vector(own.model)
    return float((ours - theirs).norm() / (theirs - initial[0]).norm())


@pytest.mark.parametrize(
    ("method", "changes", "rounds"),
    [
        ("FedAvg", {}, 3),
        ("FedAvg", {"local": "sam"}, 3),
        ("SCAFFOLD-M", {}, 4),
        ("FedADMM", {}, 4),
        ("DFedSAM-MGS", {"strategy.gossip": 2}, 4),
        ("FedCompass", ONE_GROUP, 1),  # later tasks start from older models, which the loop does not keep
    ],
    ids=["FedAvg", "FedSAM", "SCAFFOLD-M", "FedADMM", "DFedSAM-MGS", "FedCompass"],
)
def test_a_loop_of_the_study_trains_fedsims_model(method: str, changes: dict, rounds: int, setting: Setting) -> None:
    assert difference(study_case(setting, method, WHOLE_BATCHES | changes), rounds) < 1e-4


def test_the_loop_averages_running_statistics_and_leaves_frozen_weights(setting: Setting) -> None:
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 2))
    x, y = torch.randn(12, 3), torch.arange(12) % 2
    sizes = user_models.Sizes(clients=3, cohort=2, steps=1, batch=4)
    assert difference(user_models.fedavg_case(setting, sizes, module, fedsim.Dataset(x, y, x, y, 2), x), 3) < 1e-4


def test_the_loop_with_texts_padded_in_advance_trains_fedsims_adapters(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        hidden_size=12, num_hidden_layers=1, intermediate_size=8, num_labels=10, initializer_range=0.5,
        hidden_dropout_prob=0, attention_probs_dropout_prob=0,
    )  # fmt: skip
    torch.manual_seed(0)
    small = transformers.BertForSequenceClassification(config)
    monkeypatch.setattr(user_models.class_programs, "minilm", lambda: small)
    monkeypatch.setattr(user_models, "SHORT", user_models.Sizes(clients=3, cohort=2, steps=1, batch=4))
    assert difference(user_models.minilm_case(setting), 3) < 1e-4


def test_the_loop_has_fedsims_crops_and_flips() -> None:
    torch.manual_seed(0)
    image, labels = torch.randn(1, 2, 32, 32), torch.zeros(3000, dtype=torch.int64)
    theirs = AugmentedBatches(image, labels[:1], [], 1, "cpu").inputs_at(labels)
    ours, _ = augmented(image.expand(3000, -1, -1, -1), labels, ("crop", "flip"), seed=0)
    variants = [{each.numpy().tobytes() for each in images} for images in (theirs, ours)]
    assert variants[0] == variants[1]
    assert len(variants[0]) == 9 * 9 * 2


def test_the_loop_passes_over_a_clients_examples_in_epochs() -> None:
    batches = Batches(torch.arange(10), torch.arange(10), [torch.arange(4), torch.arange(4, 10)], 2, "cpu")
    drawn = list(batches.of(client=1, steps=6))
    assert all(torch.equal(inputs, labels) for inputs, labels in drawn)
    assert Counter(torch.cat([labels for _, labels in drawn]).tolist()) == dict.fromkeys(range(4, 10), 2)


def test_a_rival_gets_the_timed_tasks_with_its_own_flags_and_its_own_time(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, given = [0.0], []

    def seconds_for(rounds):
        given.append(([task.client for tasks in rounds for task in tasks], torch.backends.cudnn.benchmark))
        now[0] += 100
        return 100

    def clock(_):
        now[0] += 1
        return now[0]

    monkeypatch.setattr(turns, "clock", clock)
    observer = Turns(Plan(warm_up=1, turns=2), "cpu", {"other": lambda _: SimpleNamespace(seconds_for=seconds_for)})
    events = study_case(setting, "FedAvg", LENET).run(observer).events.query("outcome == 'applied' and version > 0")
    assert given[1:] == [(each.tolist(), True) for _, each in events.groupby("version").client]
    assert not torch.backends.cudnn.benchmark
    assert (observer.timings.seconds(), observer.timings.seconds("other")) == (2, 200)
    assert (observer.timings.rounds, observer.timings.steps) == (2, events.steps.sum())


def test_the_clock_waits_for_the_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    times = [0.0]
    monkeypatch.setattr(torch.cuda, "synchronize", lambda _: times.append(7.0))
    monkeypatch.setattr(turns, "time", SimpleNamespace(perf_counter=lambda: times[-1]))
    assert (turns.clock("cpu"), turns.clock("cuda")) == (0, 7)


@pytest.mark.parametrize("name", [name for name in ROWS if name != "torchvision"])
def test_a_row_works(name: str, setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    if name != "fedavg":  # a ResNet takes long on a CPU
        monkeypatch.setattr(study, "SHORT", study.SHORT | LENET)
    result = measure_row(name, setting)
    assert result.timings.steps > 0
    assert "clients are trained" in result.log
    assert (result.outside is not None) == (name in ("scaffold_m", "fedadmm", "dfedsam_mgs"))
    assert speed_cells(name, result)[0][1] == "loop"


def test_the_measurement_leaves_the_server_on_the_gpu(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_models, "InlinePool", lambda device: pool_on_device())
    with second_device():
        assert "the server runs on " in measure_row("layerdrop", setting).log


def test_the_cells_of_a_row() -> None:
    full = Timings([Turn(1, 600, {"fedsim": 0.7, "loop": 3.5}), Turn(1, 400, {"fedsim": 0.5, "loop": 1.0})], 2 * 10**9)
    outside = share_outside_steps(full, Timings([Turn(2, 20, {"fedsim": 0.22})]))  # 1 ms for a step, and 0.2 s
    assert speed_cells("fedadmm", Result(full, "", outside))[0][1:] == [
        "loop", "4.500", "1.200", "3.75", "2.00 to 5.00", "4, missed", "500", "0.600", "17%, met", "2.0",
    ]  # fmt: skip


def test_the_report_has_rows_after_one_that_fails_and_one_without_its_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "peft.py").write_text("raise ModuleNotFoundError(name='peft')")
    (tmp_path / "pfl.py").write_text("raise OSError('a broken installation')")
    monkeypatch.syspath_prepend(tmp_path)
    table, profile = tmp_path / "table.md", tmp_path / "profile.txt"
    options = ["--only", "pfl,minilm,lstm", "--table", str(table), "--profile", str(profile)]
    assert command.main(["--device", "cpu", "--short", *options]) == 1
    assert "- `pfl` has failed: OSError: a broken installation" in table.read_text()
    assert "- `minilm` is left out, because peft is not installed" in table.read_text()
    assert "| lstm: a class with an LSTM |  loop |" in table.read_text()
    assert "(submit)" in profile.read_text()


def test_only_a_complete_measurement_replaces_the_report() -> None:
    assert command.parse([]).table == ROOT / "experiments/benchmarks/gpu_report.md"
    for options in (["--short"], ["--only", "lenet"], ["--profile", "profile.txt"]):
        assert command.parse(options).table is None


def test_the_steady_rate_counts_only_the_time_in_which_the_runs_overlap() -> None:
    assert jobs.steady_rate([[0, 1, 2], [10, 11, 12]], jobs=1) == 1
    assert jobs.steady_rate([[0, 1, 3, 5], [1, 3, 5, 5.5]], jobs=2) == 1
    assert jobs.steady_rate([[0, 1, 2], [10, 11, 12]], jobs=2) is None


def test_a_sweep_has_four_equal_runs(setting: Setting) -> None:
    sweep = jobs.measure_sweep(jobs.PARTS["jobs_lenet"], 1, setting, rounds=1)
    assert len(list(setting.folder.glob("*/*/round_ends.json"))) == 4
    assert sweep.rounds_per_second > 0
    assert sweep_cells("LeNet", sweep, sweep)[-1] == "equal"
    assert sweep_cells("LeNet", sweep, sweep._replace(hashes=frozenset(["other"])))[-1] == "differ"


@pytest.mark.parametrize("device", ["cuda:99", "mps"])
def test_a_missing_device_is_rejected_in_one_line(device: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert benchmarks.main(["--only", "lenet", "--device", device]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith(f"--device={device}: ")


def test_the_command_needs_neither_flower_nor_ray() -> None:
    code = "import sys; sys.modules.update(flwr=None, ray=None, opacus=None); import experiments.benchmarks.__main__"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=False).returncode == 0


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_make_stops_without_a_gpu_and_installs_nothing(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    variables = os.environ | {"CUDA_VISIBLE_DEVICES": "", "MAKEFLAGS": ""}
    words = ["make", "--no-print-directory", "gpu", f"GPU_PYTHON={sys.executable}"]
    done = subprocess.run(words, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("make gpu: torch finds no GPU here\n")
    assert os.listdir(tmp_path) == ["Makefile"]
