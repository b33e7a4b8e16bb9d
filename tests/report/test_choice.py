"""The choice among tried settings, on runs with made-up values."""

from __future__ import annotations

import csv
import io
import math
from pathlib import Path
from typing import Any

import pytest
from support.written_runs import FEDAVG, FEDBUFF, groups_of, made_up_run, write_run

from fedsim import ConfigError, load
from fedsim.cli.main import main
from fedsim.report.choosing import choose, keep_best
from fedsim.report.computed.choice import Candidate, Criterion, criterion_for, validation_column, values_text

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


@pytest.mark.parametrize(
    ("by", "expected"),
    [("final", 0.4), ("late", 0.4), ("best", 0.2), ("mean", (0.9 + 3 * 0.2 + 6 * 0.3) / 10), ("time", 2)],
)
def test_scores_of_a_falling_metric_with_gaps_and_uneven_times(by: str, expected: float) -> None:
    run = made_up_run(val_loss=[0.9, None, 0.2, 0.3, 0.4], time=[1.0, 1.5, 2, 5, 11])
    criterion = Criterion("val_loss", False, by, 0.3)
    assert criterion.score(run) == criterion.loss([run, run]) == pytest.approx(expected)
    assert math.isnan(criterion.score(made_up_run(loss=[1.0])))
    assert criterion.loss([]) == math.inf


def test_a_single_evaluation_is_its_own_mean_and_a_larger_score_is_a_smaller_loss() -> None:
    runs = [made_up_run(val_accuracy=[each]) for each in (0.2, 0.6)]
    assert Criterion("val_accuracy", True, "mean").loss(runs) == pytest.approx(-0.4)
    assert Criterion("val_accuracy", True, "mean").score(made_up_run(val_accuracy=[0.2, 0.6])) == 0.2


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({"val_loss": [1, 50, 50]}, True),
        ({"val_loss": [1, 1, 50]}, True),
        ({"val_loss": [1, 50, 1]}, True),
        ({"val_loss": [1, 50, 0.5]}, False),
        ({"val_loss": [None, 1, 50]}, True),
        ({"val_loss": [1, None, 1]}, False),
        ({"nodes_val_loss": [1, 50, 50]}, True),
        ({"personal_val_loss": [1, 50, 50], "client_val_loss": [1, 50, 50], "loss": [1, 50, 50]}, False),
        ({"val_accuracy": [0.1, 0.1, math.nan]}, True),
    ],
)
def test_only_the_validation_loss_of_the_global_model_shows_a_divergence(columns: dict, expected: bool) -> None:
    assert FINAL.has_diverged(made_up_run(**{"val_accuracy": [0.1] * 3} | columns)) == expected


def test_without_validation_data_the_column_itself_shows_a_divergence() -> None:
    by_distance = Criterion("distance", False, "best")
    assert by_distance.has_diverged(made_up_run(distance=[1, 50]))
    assert not by_distance.has_diverged(made_up_run(distance=[1, 0.5], loss=[1, 50]))
    assert by_distance.has_diverged(made_up_run(distance=[1, 1], summary={"outcomes": {"rejected": 2}}))


def test_ties_go_to_the_final_value_and_then_to_numbers_before_names() -> None:
    def tried(value: Any, end: float = 0.5) -> Candidate:
        return Candidate({"x": value}, [made_up_run(val_accuracy=[0.1, 0.9, end])])

    by_best = Criterion("val_accuracy", True, "best")
    assert chosen([tried(1), tried(2, 0.6), tried(3)], by_best) == ({"x": 2}, [])
    assert chosen([tried("b"), tried(None), tried(7)])[0] == {"x": 7}
    assert chosen([tried("b"), tried("a"), Candidate({"x": 0}, [])])[0] == {"x": "a"}


def test_a_metric_without_test_data_decides_itself() -> None:
    convex = {"problem": {"_target_": "fedsim.problems.convex.Quadratic"}}
    assert validation_column("loss", ["loss"], convex) == validation_column("loss", ["loss"], {}, True) == "loss"
    assert validation_column("train_set_loss", ["train_set_loss"], {}) == "train_set_loss"
    assert validation_column("mean_val_distance", ["mean_val_distance"], {}) == "mean_val_distance"
    assert validation_column("best_nodes_distance", ["best_nodes_distance"], {}) == "best_nodes_distance"
    with pytest.raises(ConfigError, match="metric=gap"):
        validation_column("gap", ["loss"], convex)
    with pytest.raises(ConfigError, match="client_validation"):
        validation_column("personal_loss", ["personal_loss"], {})


def test_a_criterion_warns_if_it_assumes_a_direction() -> None:
    lines: list[str] = []
    criterion_for([made_up_run(mine=[0.1], val_mine=[0.1])], "late", "mine", None, None, lines.append)
    (line,) = lines
    assert "--better" in line


def test_a_criterion_takes_its_column_and_direction_from_the_runs() -> None:
    runs = [made_up_run(accuracy=[0.1], val_accuracy=[0.1], loss=[1.0], val_loss=[1.0])]
    assert criterion_for(runs, "late", None, None, None, print) == Criterion("val_accuracy", True, "late", None, 1)
    by_time = criterion_for(runs, "time", "loss", "larger", 2, print, 3)
    assert (by_time, str(by_time)) == (Criterion("val_loss", True, "time", 2, 3), "seconds to val_loss 2")
    for known in (
        {"manifest": {"known_solution": True}},
        {"config": {"problem": {"_target_": "fedsim.problems.convex"}}},
    ):
        assert criterion_for([made_up_run(loss=[1.0], **known)], "best", None, None, None, print).column == "loss"
    for by, level, message in (("time", None, "needs a target"), ("luck", None, "by=luck"), ("time", 75, "target=75")):
        with pytest.raises(ConfigError, match=message):
            criterion_for(runs, by, None, None, level, print)


def group_of(end: float, seeds: Any = (0,), finished: bool = True, **config: Any) -> list:
    config = {"strategy": FEDAVG, **config}
    return [made_up_run(val_accuracy=[0.1, end], seed=seed, finished=finished, config=config) for seed in seeds]


def test_the_best_of_each_method_is_kept_with_the_values_that_it_has_varied() -> None:
    groups = {
        "avg, a": group_of(0.5, local={"lr": 1, "steps": 5}),
        "avg, b": group_of(0.6, local={"lr": 2, "steps": 5}),
        "avg, also b, unfinished": group_of(0.9, (1,), finished=False, local={"lr": 2, "steps": 5}),
        "avg, c, unfinished": group_of(0.9, finished=False, local={"lr": 3, "steps": 5}),
        "buff": group_of(0.1, strategy=FEDBUFF, local={"lr": 1, "steps": 9}),
    }
    kept, choices = keep_best(dict(reversed(groups.items())), ["local.lr", "local.steps"], FINAL, lambda _: None)
    assert kept == {label: groups[label] for label in ("buff", "avg, b")}
    assert list(choices) == ["avg"]
    found = [(each.values, len(each.runs), each.failed) for each in choices["avg"].candidates]
    assert found == [({"local.lr": 3}, 0, 1), ({"local.lr": 2}, 1, 0), ({"local.lr": 1}, 1, 0)]


def test_settings_without_a_common_seed_count_with_all_of_theirs() -> None:
    groups = {"a": group_of(0.5, server={"_target_": "A"}), "b": group_of(0.6, (1, 2), server={"_target_": "B"})}
    warnings: list[str] = []
    kept, choices = keep_best(groups, ["server"], FINAL, warnings.append)
    assert (list(kept), choices["runs"].best) == (["b"], Candidate({"server": "B"}, groups["b"]))
    assert "the choice may be chance" in warnings[0]
    groups["b"] = group_of(0.6, server={"_target_": "B"})
    keep_best(groups, ["server"], FINAL, warnings.append)
    assert len(warnings) == 1


def test_there_is_no_best_of_a_constant_setting_or_of_unfinished_runs() -> None:
    groups = {str(lr): group_of(0.5, finished=False, local={"lr": lr}) for lr in (1, 2)}
    with pytest.raises(ConfigError, match=r"best=local\.rl: .*did you mean 'local\.lr'"):
        keep_best(groups, ["local.rl"], FINAL, print)
    with pytest.raises(ConfigError, match="every value has an unfinished run"):
        keep_best(groups, ["local.lr"], FINAL, print)


@pytest.mark.parametrize(
    ("by", "stopped", "warns"),
    [("final", "rounds", False), ("mean", "rounds", True), ("time", "rounds", True), ("final", "time_limit", True),
     ("final", "joules", True)],
)  # fmt: skip
def test_a_free_larger_batch_is_named_if_time_decides(by: str, stopped: str, warns: bool) -> None:
    def tried(size: int) -> Candidate:
        about = {"config": {"strategy": FEDAVG, "local": {"batch_size": size}}, "summary": {"stopped": stopped}}
        return Candidate({"size": str(size)}, [made_up_run(val_accuracy=[0.1, 0.9], **about)])

    _, warnings = chosen([tried(8), tried(64)], Criterion("val_accuracy", True, by, 0.5))
    assert ["a step takes the same time" in line for line in warnings] == [True] * warns


def test_methods_whose_labels_have_the_same_common_part_keep_separate_choices() -> None:
    groups = {f"avg, {k}{lr}": group_of(lr / 10, local={"lr": lr, "steps": k}) for k in (5, 6) for lr in (1, 2)}
    kept, choices = keep_best(groups, ["local.lr"], FINAL, lambda _: None)
    assert (list(kept), list(choices)) == (["avg, 52", "avg, 62"], ["avg", "avg, 61"])


def test_values_are_written_as_on_a_command_line() -> None:
    assert values_text({"a": None, "b": True, "c": False, "d": 1, "e": "x"}) == "a=null b=true c=false d=1 e=x"


@pytest.mark.parametrize(("private", "remedy"), [("none", "problem.validation="), ("head", "metric personal_accuracy")])
def test_the_remedy_for_private_layers_is_a_validation_at_the_clients(private: str, remedy: str) -> None:
    with pytest.raises(ConfigError, match=remedy):
        validation_column("accuracy", ["accuracy"], {"problem": {"private": private}})
