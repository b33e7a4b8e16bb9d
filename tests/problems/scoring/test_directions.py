"""Which values of a metric are better: in names, targets, the worst tenth, searches and reports."""

from __future__ import annotations

import csv
import functools
import json
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from support.small_runs import small
from support.stored_runs import stop
from support.written_runs import groups_of, write_run
from torch import Tensor

import fedsim
from fedsim import Classification, Stop
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.records.directions import FALLING, RISING, direction
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.targets import choose_target
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.one_run.members import Objective

DIGITS = ["data=digits", "model=logistic", "partition=iid", "clients=4", "cohort=2"]


def test_names_decide_only_if_they_are_clear() -> None:
    names = {
        "larger": "top1 top5_accuracy f1_score kappa_score own_client_val_auc nodes_accuracy_worst reward nodes_reward",
        "smaller": "top1_error error_top5 dice_loss mse_score brier_score nodes_accuracy_std val_loss gap backdoor",
        None: "kappa neg_mse accuracy_drop recall_at_low_error error_detection_f1 top1_miss rounds_to_accuracy",
    }
    for expected, text in names.items():
        assert {name: direction(name) for name in text.split()} == dict.fromkeys(text.split(), expected)
    stated = {"error": "larger"}
    assert direction("own_client_val_error_worst", stated) == "larger"
    assert direction("top1_error", stated) == "smaller"


def right(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs.argmax(1) == targets).double()


def wrong(outputs: Tensor, targets: Tensor) -> Tensor:
    return 1 - right(outputs, targets)


def run(metrics: Any, better: Any = None, target: float | None = None, **settings: Any) -> fedsim.Run:
    problem = Classification(small().data, Logistic(), Iid(), metrics=metrics, better=better, client_test=0.3)
    stop = Stop(rounds=8, target=target)
    return fedsim.simulate(FedAvg(), problem, stop=stop, clients=5, cohort=5, client_eval_every=1, **settings)


@pytest.mark.parametrize(
    ("name", "metric", "better"),
    [
        ("top1_error", wrong, None), ("hits", right, "larger"), ("misses", wrong, {"misses": "smaller"}),
        ("miss_score", wrong, "smaller"), ("no_error", right, "larger"),
    ],
)  # fmt: skip
def test_target_worst_tenth_and_report_agree(name: str, metric: Any, better: Any, tmp_path: Path) -> None:
    sign = 1 if metric is right else -1
    whole = sign * run({name: metric}, better).metrics[f"val_{name}"]
    assert whole.max() > whole[0]
    result = run({name: metric}, better, sign * whole.max(), out=tmp_path)
    assert (result.summary["stopped"], result.summary["round"]) == ("target", whole.argmax())
    assert sign * result.metrics[f"client_{name}_worst"].iloc[-1] == (sign * result.clients[name]).min()
    warnings: list[str] = []
    for column in (None, f"client_{name}"):
        assert choose_target(groups_of(tmp_path), metric=column, warn=warnings.append).larger_is_better == (sign > 0)
    assert not warnings


@pytest.mark.parametrize("name", ["kappa", "error_detection_f1", "neg_mse"])
def test_without_a_direction_the_loss_chooses_the_best_model(name: str, caplog: pytest.LogCaptureFixture) -> None:
    shown_texts().clear()
    result = run({name: right})
    best, losses = result.summary["best"], result.metrics.set_index("round").val_loss
    assert (best["metric"], best["round"]) == ("val_loss", losses.idxmin())
    assert caplog.text.count("the best model is chosen by the validation loss") == 1
    assert f"client_{name}_worst" not in result.metrics


@pytest.mark.parametrize("limit", ["target=0.5", "patience=2"])
@pytest.mark.parametrize("name", ["hits", "error_detection_f1"])
def test_a_limit_needs_the_direction_and_runs_with_it(
    name: str, limit: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["run", *DIGITS, "rounds=1", f"problem.metrics={{{name}: accuracy}}", limit, f"out={tmp_path}/run"]
    assert main(words) == 2
    assert not (tmp_path / "run").exists()
    remedy = " ".join(capsys.readouterr().err.split()).partition("set '")[2].partition("'")[0]
    assert main([*words, remedy]) == 0
    assert fedsim.load(tmp_path / "run").summary["best"]["metric"] == f"val_{name}"


@pytest.mark.parametrize("more", [{}, {"better": "larger", "tuning": {"metric": "hits"}}])
def test_a_study_needs_the_direction_of_its_ranking_and_its_tuning(more: dict[str, Any], tmp_path: Path) -> None:
    study = {"budget": {"rounds": 1}, "methods": {"A": {"grid": {"local.lr": [0.01, 0.1]}}}}
    words = [*DIGITS, "problem.metrics={hits: accuracy}"]
    with pytest.raises(ConfigError, match="metric=hits: is a larger or a smaller 'hits' better"):
        fedsim.compare(study | more, *words, out=tmp_path / "study", jobs=1)
    assert not (tmp_path / "study").exists()
    fedsim.compare(study | {"better": "larger"}, *words, dry_run=True)
    fedsim.compare(study | more, *words, "problem.better=larger", dry_run=True)


def test_a_search_needs_the_direction(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["run", "-m", *DIGITS, "problem.metrics={hits: accuracy}", "hydra/sweeper=optuna", "local.lr=0.01,0.1"]
    assert main([*words, f"out={tmp_path}/search"]) == 2
    assert "hydra/sweeper: is a larger or a smaller 'hits' better" in capsys.readouterr().err


def declaring(function: Any, is_higher: bool | None) -> Any:
    declared = functools.partial(function)
    declared.higher_is_better = is_higher
    return declared


@pytest.mark.parametrize(
    ("name", "is_higher", "better", "target"),
    [
        ("kappa", True, None, ("val_kappa", "above")), ("miss_score", False, None, ("val_miss_score", "below")),
        ("kappa", True, "smaller", ("val_kappa", "below")), ("kappa", None, None, ("val_loss", "below")),
    ],
)  # fmt: skip
def test_a_metric_may_declare_its_direction(name: str, is_higher: Any, better: Any, target: Any) -> None:
    assert Classification(metrics={name: declaring(right, is_higher)}, better=better).target_metric == target


def test_each_member_of_a_collection_has_its_own_direction() -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    kinds = torchmetrics.classification.MulticlassAccuracy, torchmetrics.classification.MulticlassHammingDistance
    classes = small().data.outputs
    summary = run(torchmetrics.MetricCollection([kind(classes) for kind in kinds], prefix="my_")).summary
    assert summary["better"] == {"my_MulticlassAccuracy": "larger", "my_MulticlassHammingDistance": "smaller"}
    assert summary["best"]["metric"] == "val_my_MulticlassAccuracy"


def test_torchmetrics_chooses_the_best_model_with_two_classes_and_with_numbers() -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    x = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
    kappa, variance = torchmetrics.classification.MulticlassCohenKappa(2), torchmetrics.ExplainedVariance()
    for problem in (
        Classification((x, (x[:, 0] > 0).long()), Logistic(), Iid(), metrics={"mine": kappa}),
        fedsim.Regression((x, 100 + 9 * x[:, 0]), Logistic(), Iid(), metrics={"mine": variance}, scale_targets=True),
    ):
        result = fedsim.simulate(FedAvg(), problem, stop=Stop(rounds=4), clients=2, cohort=2)
        assert result.summary["best"]["metrics"]["val_mine"] == result.metrics.val_mine.max() > 0.8


def scores(outputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
    return {"top1": right(outputs, targets)}


def test_a_limit_takes_the_direction_of_the_first_entry_of_a_mapping(tmp_path: Path) -> None:
    metrics = f"problem.metrics={{mine: {{_target_: {__name__}.scores}}}}"
    assert main(["run", *DIGITS, "rounds=1", "patience=1", metrics, f"out={tmp_path}/run"]) == 0


def test_a_direction_may_be_assigned() -> None:
    problem = Classification(small().data, Logistic(), Iid(), metrics={"hits": right})
    problem.better = {"hits": "larger"}
    result = fedsim.simulate(FedAvg(), problem, stop=Stop(rounds=1, patience=1), clients=2, cohort=2)
    assert result.summary["best"]["metric"] == "val_hits"


@pytest.mark.parametrize("metric", [right, declaring(right, True)])
def test_a_stopped_run_of_format_3_keeps_its_direction(metric: Any, tmp_path: Path) -> None:
    def simulate(better: str | None = None, **more: Any) -> fedsim.Run:
        problem = Classification(small().data, Logistic(), Iid(), metrics={"hits": metric}, better=better)
        return fedsim.simulate(FedAvg(), problem, stop=Stop(rounds=9, patience=7), clients=5, cohort=5, **more)

    as_then = mock.patch.object(Classification, "_stated_directions", return_value={"hits": "smaller"})
    with as_then, mock.patch.object(Classification, "metric_directions", {}), pytest.raises(KeyboardInterrupt):
        simulate(out=tmp_path, observer=stop)
    identity = tmp_path / "checkpoint/identity.json"
    identity.write_text(json.dumps(json.loads(identity.read_text()) | {"fedsim": "0.14.0", "format": 3}))
    with pytest.raises(KeyboardInterrupt):
        simulate(out=tmp_path, resume=True, allow_changes=True, observer=stop)
    resumed, expected = simulate(out=tmp_path, resume=True).summary, simulate("smaller").summary
    assert (resumed["stopped"], resumed["best"]) == ("patience", expected["best"])


def test_wrong_directions_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^better=up: .*larger"):
        Classification(better="up")
    with pytest.raises(ConfigError, match=r"^better=acuracy: is not one of the metrics, did you mean 'accuracy'"):
        Classification(better={"acuracy": "larger"})


@pytest.mark.parametrize("setting", ["problem.better=larger", "problem.better={hits: larger}"])
def test_a_search_follows_the_command_line(setting: str) -> None:
    assembly = Assembly(*compose_command(["problem.metrics={hits: accuracy}", setting], ""))
    assert str(Objective.of(assembly)) == "largest val_hits"


@pytest.mark.parametrize(("flags", "best"), [([], "0.1"), (["--better", "larger"], "0.8")])
def test_a_report_of_stored_runs_takes_a_direction_or_warns(
    flags: list[str], best: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_run(tmp_path, table={"kappa": [0.1, 0.8, 0.7], "loss": [2.0, 1.0, 1.1]})
    assert main(["report", str(tmp_path), "--format", "csv", *flags]) == 0
    out, err = capsys.readouterr()
    assert next(csv.DictReader(out.splitlines()))["best"] == best
    assert ("add --better larger" in err) == (not flags)


def test_a_report_of_new_runs_needs_the_direction(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", *DIGITS, "rounds=2", "problem.metrics={hits: accuracy}", f"out={tmp_path}/run"]) == 0
    assert main(["report", str(tmp_path)]) == 2
    assert "add --better larger" in " ".join(capsys.readouterr().err.split())
    assert main(["report", str(tmp_path), "--better", "larger"]) == 0
    assert "late_hits" in fedsim.load(tmp_path).table


def test_the_manual_lists_the_words() -> None:
    page = Path(fedsim.__file__).parents[1] / "docs/how-to/metrics.md"
    rows = [line for line in page.read_text().splitlines() if line.startswith(("| larger |", "| smaller |"))]
    assert [set(row.split("`")[1::2]) for row in rows] == [RISING, FALLING]


def test_a_stored_best_tenth_is_not_reported_as_the_worst(tmp_path: Path) -> None:
    for name, worst in (("lowest", 0.1), ("highest", 0.6)):
        table = {"top1_error": [0.9, 0.3], "top1_error_worst": [0.9, worst], "loss": [2.0, 1.0]}
        write_run(tmp_path / name, table=table, name=name)
    groups = groups_of(tmp_path)
    worst_tenths = compare(groups, [choose_target(groups)], {}).worst
    assert {label: each.mean for label, each in worst_tenths.items()} == {"name=highest": 0.6}
