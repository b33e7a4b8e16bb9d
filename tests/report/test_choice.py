"""The choice among tried settings, on runs with made-up values."""

from __future__ import annotations

import csv
import io
import math
from pathlib import Path
from typing import Any

import pytest
from support.written_runs import FEDAVG, FEDBUFF, groups_of, write_run

from fedsim import ConfigError, load
from fedsim.cli.main import main
from fedsim.report.best import keep_best
from fedsim.report.choice import Candidate, Criterion, choose, criterion_for, validation_column

FINAL = Criterion("val_accuracy", larger_is_better=True)


def candidate(folder: Path, values: dict[str, Any], *curves: list[float], **columns: list[float]) -> Candidate:
    """A candidate with a run for each curve of validation values. Its test values say the opposite."""
    runs = []
    for seed, curve in enumerate(curves):
        table = {"accuracy": [1 - each for each in curve], "val_accuracy": curve, **columns}
        runs.append(load(write_run(folder / f"{len(list(folder.iterdir()))}", seed=seed, table=table)))
    return Candidate(values, runs)


def chosen(candidates: list[Candidate], criterion: Criterion = FINAL) -> tuple[Any, list[str]]:
    warnings: list[str] = []
    best = choose("M", candidates, criterion, warnings.append).best
    return best and best.values, warnings


@pytest.mark.parametrize(
    ("by", "expected"), [("final", 0.5), ("late", 0.55), ("best", 0.9), ("mean", 2.7 / 7), ("time", 20.0)]
)
def test_scores_are_those_computed_by_hand(by: str, expected: float, tmp_path: Path) -> None:
    (run,) = candidate(tmp_path, {}, [0.1, 0.2, 0.9, 0.3, 0.3, 0.3, 0.6, 0.5]).runs
    assert Criterion("val_accuracy", True, by, 0.8).score(run) == pytest.approx(expected)


def test_the_mean_validation_value_over_seeds_decides(tmp_path: Path) -> None:
    ends = {0.01: (0.9, 0.2), 0.1: (0.6, 0.6), 1: (0.3, 0.3)}
    candidates = [candidate(tmp_path, {"lr": lr}, [0.1, a], [0.1, b]) for lr, (a, b) in ends.items()]
    assert chosen(candidates) == ({"lr": 0.1}, [])
    assert chosen(candidates, Criterion("val_accuracy", larger_is_better=False))[0] == {"lr": 1}


@pytest.mark.repeats
@pytest.mark.parametrize(
    ("best", "other", "side"),
    [(1, 2, "smaller"), (2, 1.5, "larger"), (0, 1, None), (True, False, None), ("a", "b", None), (5, None, None)],
)
def test_only_numbers_have_an_edge(best: Any, other: Any, side: str | None, tmp_path: Path) -> None:
    pair = [candidate(tmp_path, {"x": other, "y": 3}, [0.1, 0.2]), candidate(tmp_path, {"x": best, "y": 3}, [0.1, 0.3])]
    expected = [f"M: the best x={best} is at the edge of the grid; add a {side} value"] if side else []
    assert chosen(pair) == ({"x": best, "y": 3}, expected)


def test_the_order_does_not_decide_a_tie(tmp_path: Path) -> None:
    pair = [candidate(tmp_path, {"lr": lr}, [0.1, 0.5]) for lr in (10, 9)]
    assert chosen(pair)[0] == chosen(pair[::-1])[0] == {"lr": 9}


def test_failed_and_diverged_settings_lose_whatever_their_score(tmp_path: Path) -> None:
    modest = candidate(tmp_path, {"x": "modest"}, [0.1, 0.3, 0.3], val_loss=[2, 1, 1], loss=[2, 1e9, math.nan])
    exploded = candidate(tmp_path, {"x": "exploded"}, [0.1, 0.9, 0.1], val_loss=[2, 1, math.nan])
    failed = candidate(tmp_path, {"x": "failed"}, [0.1, 0.9, 0.9])._replace(failed=1)
    best = Criterion("val_accuracy", True, "best")
    assert chosen([exploded, failed, modest], best)[0] == {"x": "modest"}  # its test loss does not count
    assert chosen([exploded], best) == (
        {"x": "exploded"},
        ["M: all tried settings have diverged; try smaller learning rates"],
    )
    assert chosen([failed]) == (None, ["M: not all runs are complete, so these cannot be chosen: x=failed"])


def test_a_target_must_be_reached_by_all_seeds(tmp_path: Path) -> None:
    lucky = candidate(tmp_path, {"x": "lucky"}, [0.1, 0.9, 0.9], [0.1, 0.7, 0.7])
    steady = candidate(tmp_path, {"x": "steady"}, [0.1, 0.2, 0.75], [0.1, 0.2, 0.75])
    assert chosen([lucky, steady], Criterion("val_accuracy", True, "time", 0.72)) == ({"x": "steady"}, [])
    values, (warning,) = chosen([lucky, steady], Criterion("val_accuracy", True, "time", 0.95))
    assert values == {"x": "lucky"}
    assert "the final value decides" in warning


def test_only_validation_columns_can_decide(tmp_path: Path) -> None:
    columns = ["loss", "val_loss", "nodes_loss", "nodes_val_loss", "robust"]
    assert [validation_column(each, columns, {}) for each in columns[:3]] == ["val_loss", "val_loss", "nodes_val_loss"]
    assert validation_column("distance", ["distance"], {}) == "distance"
    with pytest.raises(ConfigError, match=r"metric=robust: is not measured on validation data.*take the metric loss"):
        validation_column("robust", columns, {})
    with pytest.raises(ConfigError, match=r"problem\.validation"):
        criterion_for([load(write_run(tmp_path / "run"))], "final", None, None, None, print)


@pytest.fixture
def sweep(tmp_path: Path) -> Path:
    """Two methods with three rates and two seeds. FedAvg is best with 0.1, and FedBuff with 1."""
    for name, strategy, ends in (("fedavg", FEDAVG, (0.4, 0.6, 0.5)), ("fedbuff", FEDBUFF, (0.3, 0.4, 0.7))):
        for lr, end in zip((0.01, 0.1, 1), ends, strict=True):
            for seed in (0, 1):
                table = {"accuracy": [0.1, 1 - end], "val_accuracy": [0.1, end]}
                write_run(tmp_path / f"{name}{lr}_{seed}", seed=seed, table=table, strategy=strategy, local={"lr": lr})
    return tmp_path


@pytest.mark.slow
def test_a_report_keeps_the_best_rate_of_each_method(sweep: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(sweep), "--best", "local.lr", "--baseline", "fedavg", "--format", "csv"]) == 0
    output = capsys.readouterr()
    fedavg, fedbuff = csv.DictReader(io.StringIO(output.out))
    assert (fedavg["group"], fedbuff["group"]) == ("fedavg, local.lr=0.1", "fedbuff, local.lr=1")
    assert float(fedbuff["final_difference"]) == pytest.approx(0.3 - 0.4)
    assert "fedbuff: the best local.lr=1 is at the edge of the grid" in output.err
    assert main(["report", str(sweep), "--best", "local.rl"]) == 2
    assert "did you mean 'local.lr'" in capsys.readouterr().err
    assert main(["report", str(sweep), "--by", "mean"]) == 2


def test_a_seed_that_only_one_rate_has_does_not_decide(sweep: Path) -> None:
    write_run(sweep / "easy", seed=2, table={"accuracy": [0.1, 1], "val_accuracy": [0.1, 1]}, local={"lr": 1})
    warnings: list[str] = []
    kept, _ = keep_best(groups_of(sweep), ["local.lr"], FINAL, warnings.append)
    assert [runs[0].setting("local.lr") for runs in kept.values()] == [0.1, 1]
    assert (
        warnings[0]
        == "fedavg: the tried settings have different seeds, so only seeds 0, 1 count; run all with the same seeds"
    )
