"""The board of published numbers: valid studies, the rule of its verdicts, and a table that is the generated one."""

from __future__ import annotations

import math
import re
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from scipy import stats
from support import ROOT

import fedsim
from fedsim.cli.main import main as command
from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import LabelTable
from fedsim.problems.convex import LeastSquares
from fedsim.runs.grouping.groups import Interval
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.board.__main__ import main
from experiments.board.compressed_models import QuantisedModels, SparseModels
from experiments.board.logged_draws import LoggedCnn, LoggedCohorts, LoggedShards
from experiments.board.page import Board
from experiments.board.results import TimedStudy
from experiments.board.scaled_regressions import ScaledRegressions
from experiments.board.sine_participation import InverseRoot, KaimingCnn, SineByClass
from experiments.board.unpadded import UnpaddedCnn
from experiments.board.verdicts import Claim, Ratio, ratio_verdict, time_ratio, verdict

FOLDER = ROOT / "experiments/board"
STUDIES = sorted(set(FOLDER.glob("*.yaml")) - {FOLDER / "published.yaml"})
CLAIM = Claim("1", "FedAvg", "a paper", "a setting", published=80)


def test_the_table_is_the_generated_one_and_has_every_method() -> None:
    board = Board()
    assert f"\n\n{board.table()}\n" in board.page.read_text(encoding="utf-8")
    methods = {(name, label) for name, study in board.studies.items() for label in study.content["methods"]}
    baselines = {("18", "FedCompass"), ("18-code", "FedCompass"), ("22-scaffold", "SCAFFOLD-II")}
    assert methods - baselines == {(each.study, each.method) for each in board.claims.values()}
    assert {*board.studies, "rates", "rates-full"} == {path.stem for path in STUDIES}
    for study in (board.studies[path.stem] for path in FOLDER.glob("results/*.yaml")):
        assert not set(study.missing) & set(yaml.safe_load(study.results_file.read_text())), "results are outdated"


def test_the_front_page_counts_the_verdicts_of_the_board() -> None:
    lines = re.findall(r"^\| \d.*", Board().table(), re.M)
    found, orders = Counter(), set()
    for cells in (line.split(" | ") for line in lines):
        if cells[5] != "not run":
            found["unverified" in cells[3], cells[5].partition(",")[0]] += 1
        if cells[5].startswith("direction only") and "unverified" not in cells[3]:
            # Two lines that are compared with each other show one order.
            orders.add(frozenset({cells[0].removeprefix("| "), cells[5].partition(", against ")[2]}))
    matched, in_order, missed = (found[False, each] for each in ("reproduced", "direction only", "not reproduced"))
    verified = matched + in_order + missed
    assert len(lines) == len(Board().claims)
    link = rf"\[{matched} of {verified}\]\S* verified"
    assert re.search(rf"{link} ones; for {len(orders)} more", (ROOT / "README.md").read_text())
    assert re.search(
        rf"{link} numbers. For {len(orders)} more.* these are {in_order} lines.* other {missed} are not"
        rf".* not verify {found.total() - verified} further.* for all of them",
        " ".join((ROOT / "experiments/README.md").read_text().split()),
    )
    assert found[True, "direction only"] == found.total() - verified


def test_the_table_of_scaffolds_formulas_has_the_stored_results() -> None:
    board = Board()
    study, page = board.studies["22-scaffold"], board.page.read_text(encoding="utf-8")
    for option, label in {"change": "SCAFFOLD", "II": "SCAFFOLD-II"}.items():
        for seed, curve in zip(study.content["seeds"], study.curves(label), strict=True):
            lowest = min(accuracy for at, accuracy in curve.items() if at >= 100)
            assert f"| `{option}` | {seed} | {max(curve.values()):.2f} | {curve[500]:.2f} | {lowest:.2f} |" in page


def test_the_rates_of_rows_5_and_6_are_the_chosen_ones() -> None:
    chosen = dict(re.findall(r"^\| (.+?) +\| +local.lr=(.+?) \|.* chosen \|$", (FOLDER / "rates.md").read_text(), re.M))
    studies = Board().studies
    rates = [
        studies[name].content["methods"]["1 epoch"]["local.lr"]
        for name in ("5", "6-shards", "6-full-iid", "6-full-shards")
    ]
    assert rates == [float(each) for each in chosen.values()]


@pytest.mark.parametrize("path", STUDIES, ids=lambda path: path.stem)
def test_the_settings_of_a_study_are_valid(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Plan, "_check", lambda *_: None)  # it would read the data, which need a download
    content = yaml.safe_load(path.read_text())
    stand_in = {}
    if "data.path" in content["settings"]:
        is_folder = content["settings"]["data"] == "image_folder"
        stand_in = {"data.path": str(FOLDER if is_folder else path)}  # any will do
    elif "data" in content["settings"]:
        stand_in = {"data": "embedded"}
    study = read_study(content, stand_in)
    study = replace(study, methods=[replace(each, grid={}) for each in study.methods])
    plan = Plan(study, [], trust=True, rerun=False)
    for method in study.methods:
        (run,) = plan.runs(method, {}, study.seeds[:1])
        assert Assembly({**run.config, "out": None}, run.choices).stop.rounds == study.budget.get("rounds")
    assert len(study.seeds) >= 3 or path.stem.partition("-")[0] in ("10", "21", "22", "23", "rates")


@pytest.mark.parametrize(
    ("changes", "mean", "half", "expected"),
    [
        ({}, 80.4, math.nan, "reproduced"),
        ({}, 80.6, 0.1, "direction only"),
        ({}, 81, 1.1, "reproduced"),
        ({"spread": 0.6}, 81, 0.5, "reproduced"),
        ({}, 74, 10, "direction only"),
        ({}, 74, 20, "not reproduced"),
        ({}, 89.8, 1, "not reproduced"),
        ({}, 92, 1, "not reproduced"),
        ({"published": 89.9}, 80, 1, "not reproduced"),
        ({"unverified": "read off a figure"}, 80, 1, "direction only"),
        ({"convex": True}, 73, 1, "reproduced"),
        ({"measure": "rounds"}, 73, 1, "reproduced"),
        ({"measure": "rounds"}, 59, 25, "direction only"),
        ({"measure": "rounds"}, math.inf, math.nan, "not reproduced"),
    ],
)
def test_the_verdict(changes: dict[str, Any], mean: float, half: float, expected: str) -> None:
    claim, ours = replace(CLAIM, **changes), Interval(mean, half, 3)
    assert verdict(claim, ours, (replace(claim, published=90), Interval(90, 0.1, 3))) == expected
    assert verdict(claim, ours) == expected.replace("direction only", "not reproduced")


def test_the_measures() -> None:
    curve = {0: 10.0, 5: 97.0, 8: 99.0, 9: 96.0, 10: 98.0}
    values = [replace(CLAIM, measure=each).value(curve) for each in ("final", "best", "late", "rounds", 9)]
    assert values == [98, 99, 97, 5, 96]
    assert replace(CLAIM, measure="rounds").value({0: 10.0, 5: 96.9}) == math.inf
    assert replace(CLAIM, measure="rounds", target=98.5).value(curve) == 8


def test_models_are_compressed_as_in_the_source() -> None:
    model = torch.tensor([-1.0, 0.3, -0.1, 0.5])
    assert SparseModels(0.5).received(model, fedsim.Draw(0)).tolist() == [-1, 0, 0, 0.5]
    rounded = QuantisedModels(2).received(model.repeat(4000), fedsim.Draw(0)).view(-1, 4)
    assert [each.unique().tolist() for each in rounded.T] == [[-1], [0.25, 0.5], [-0.25, 0], [0.5]]
    assert torch.allclose(rounded.mean(dim=0), model, atol=0.01)


def test_a_row_is_computed_once_and_not_shown_for_other_settings(tmp_path: Path) -> None:
    settings = {"data": "digits", "model": "logistic", "clients": 4, "cohort": 4}
    study = {"settings": settings, "budget": {"rounds": 2}, "seeds": [3], "methods": {"FedAvg": {"strategy": "fedavg"}}}
    (tmp_path / "1.yaml").write_text(yaml.safe_dump(study))
    (tmp_path / "published.yaml").write_text(yaml.safe_dump({"1": vars(CLAIM)}))
    (tmp_path / "README.md").write_text("Before\n\n| row | old |\n|--|--|\n\nAfter\n")
    with pytest.raises(ConfigError, match=r"^ROW=2: must be one of 1, or all$"):
        main(["1,2"], Board(tmp_path))
    for out in ("first", "second"):
        assert main(["1", "--jobs=1", f"--out={tmp_path / out}"], Board(tmp_path)) == 0
    assert not (tmp_path / "second").exists()
    (run,) = (tmp_path / "first/1/final").glob("fedavg_*")
    table = Board(tmp_path).table()
    assert f"| {100 * fedsim.load(run).metrics.accuracy.iloc[-1]:.2f} (1) |" in table
    assert (tmp_path / "README.md").read_text(encoding="utf-8") == f"Before\n\n{table}\nAfter\n"
    (tmp_path / "1.yaml").write_text(yaml.safe_dump({**study, "budget": {"rounds": 3}}))
    assert "| not run |" in Board(tmp_path).table()


def test_a_ratio_of_times_has_the_interval_of_a_paired_test() -> None:
    ours = time_ratio([200, 310, math.inf], [100, 120, 250], budget=800)
    expected = stats.ttest_rel(np.log([200, 310, 800]), np.log([100, 120, 250])).confidence_interval()
    assert (ours.low, ours.high) == pytest.approx(np.exp(expected))
    assert (ours.mean, ours.bound) == (pytest.approx(stats.gmean([2, 310 / 120, 3.2])), ">")


@pytest.mark.parametrize(
    ("ours", "expected"),
    [
        (Ratio(1.6, 1.25, 2.05), "reproduced"),
        (Ratio(1.6, 1.25, 2.05, ">"), "direction only"),
        (Ratio(1.6, 1.25, 2.05, "<"), "not reproduced"),
        (Ratio(1.6, 1.4, 1.83), "direction only"),
        (Ratio(1.4, 0.9, 2.18), "not reproduced"),
    ],
)
def test_the_verdict_on_a_ratio(ours: Ratio, expected: str) -> None:
    assert ratio_verdict(replace(CLAIM, measure="time", published=2), ours) == expected


def test_the_model_of_row_18_has_the_size_of_the_papers() -> None:
    assert sum(each.numel() for each in UnpaddedCnn().build((1, 28, 28), 10).parameters()) == 582_026


def test_a_time_is_that_of_the_round_and_not_of_the_evaluation(tmp_path: Path) -> None:
    settings = {"data": "digits", "model": "logistic", "clients": 2, "cohort": 2, "partition": "iid"}
    settings |= {"compute": "constant", "compute.mean": 0.1, "network": "none", "local.steps": 70, "eval_seconds": 10}
    methods = {"learns": {}, "misses": {"local.lr": 1e-9}}
    study = {"settings": settings, "budget": {"time_limit": 20}, "target": 0.5, "seeds": [0], "methods": methods}
    (path := tmp_path / "1.yaml").write_text(yaml.safe_dump(study))
    assert TimedStudy(path).run(list(methods), tmp_path / "runs", 1)
    assert [TimedStudy(path).seconds(label) for label in methods] == [[7], [math.inf]]


def adam_update(problem, client, start, steps, lr):
    x = start.clone()
    optimizer = torch.optim.Adam([x], lr=lr)
    for _ in range(steps):
        x.grad = problem.gradient(x, client, None, 0)
        optimizer.step()
    return x - start


@pytest.mark.parametrize("label", ["FedCompass", "FedBuff", "FedAsync"])
def test_the_rules_of_the_authors_code_equal_a_plain_loop(label, tmp_path):
    settings = {"problem": "least_squares", "clients": 5, "optimizer": "adam", "local.lr": 0.003, "compute": "normal"}
    settings |= {"local.batch_size": "null", "network": "none", "updates": 12, "out": tmp_path / "run"}
    settings |= yaml.safe_load((FOLDER / "18-code.yaml").read_text())["methods"][label]
    assert command(["run", *(f"{key}={value}" for key, value in settings.items())]) == 0
    run = fedsim.load(tmp_path / "run")
    problem = LeastSquares()
    problem.prepare(5, Randomness(0))
    published = run.metrics.groupby("version").first()
    models = [problem.initial()]
    steps_so_far = {}
    for _, used in run.events.groupby("applied_version"):
        x = models[-1].clone()
        for task in used.itertuples():
            steps_so_far[task.client] = steps_so_far.get(task.client, 40 - task.steps) + task.steps
            lr = 0.003
            if label == "FedCompass":
                lr *= 0.995 ** (steps_so_far[task.client] // 200)
            staleness = published.index[published.time < task.arrived].max() - task.version
            weight = 0.9 * (1 + staleness) ** 0.5 * problem.samples[task.client] / problem.samples.sum()
            x += weight * adam_update(problem, task.client, models[task.version], task.steps, lr)
        models.append(x)
    assert len(models) >= 5
    assert published.distance.tolist() == pytest.approx([problem.evaluate(x)["distance"] for x in models], rel=1e-6)


def test_the_problem_of_row_20_has_the_sources_curvature_and_optimum():
    problem = ScaledRegressions(2, 100, 100, shift=0, variance_low=1, variance_high=1, noise=10)
    problem.prepare(300, Randomness(0))
    assert problem.hessian.numpy() == pytest.approx(2 * np.eye(2), abs=0.05)
    # The mean of U(0, 100) U(0.01, 5), within three standard errors.
    assert problem.optimum.tolist() == pytest.approx([125.25, 125.25], abs=19)


def online_by_round(availability, clients, rounds):
    availability.prepare(clients, Randomness(0))
    return np.array([availability.states(np.arange(clients), each, None) for each in range(rounds)])


def test_row_21_has_the_draws_of_the_sources_program():
    """The numbers are those that the source's own functions draw."""
    spread = LoggedShards().split(LabelTable(np.arange(600) // 60, 10), 100, Randomness(0))
    shards = [(spread.of(client)[::3] // 3).tolist() for client in (0, 50, 98, 99)]
    assert shards == [[50, 127], [129, 180], [54, 158], [153, 178]]
    online = online_by_round(LoggedCohorts(), 100, 50)
    assert np.flatnonzero(online[0]).tolist() == [5, 11, 16, 20, 29, 35, 46, 77, 82, 96]
    assert np.flatnonzero(online[49]).tolist() == [8, 12, 21, 36, 64, 77, 78, 91, 95, 99]
    model = LoggedCnn().build((1, 28, 28), 10)
    torch.manual_seed(123)
    assert model[0].weight.equal(torch.nn.Conv2d(1, 32, 5).weight)


def test_the_participation_of_row_23_follows_classes_and_a_sine():
    availability = SineByClass()
    availability.use_class_counts(lambda: 7 * np.eye(2000, dtype=np.int64))  # each client has a class of its own
    online = online_by_round(availability, 2000, 200).reshape(10, 20, 2, 1000).mean(axis=(0, 3))
    assert online[[0, 5, 15]] == pytest.approx(np.outer([0.7, 1, 0.4], [0.5, 0.25]), abs=0.03)


def test_the_model_and_the_schedule_of_row_23():
    torch.manual_seed(0)
    model = KaimingCnn().build((3, 32, 32), 10)
    assert sum(each.numel() for each in model.parameters()) == 28 * 32 + 289 * 32 + 2049 * 256 + 257 * 64 + 65 * 10
    assert model[7].weight.var().item() == pytest.approx(2 / 2048, rel=0.02)
    assert [InverseRoot()(each) for each in (0, 30)] == [1, 0.5]
