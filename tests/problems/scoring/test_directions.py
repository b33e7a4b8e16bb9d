"""Which values of a metric are better: in names, targets, the worst tenth, searches and reports."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import pytest
from support.small_runs import small
from support.written_runs import groups_of, write_run
from torch import Tensor

import fedsim
from fedsim import Classification, Stop
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.records.directions import direction
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.targets import choose_target
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.one_run.members import Objective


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


def test_a_doubtful_name_runs_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    shown_texts().clear()
    assert run({"error_detection_f1": right}, target=0.01).summary["stopped"] == "target"
    assert "larger values are assumed to be better" in caplog.text
    assert "'problem.better={error_detection_f1: larger}'" in caplog.text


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


def test_a_stored_best_tenth_is_not_reported_as_the_worst(tmp_path: Path) -> None:
    for name, worst in (("lowest", 0.1), ("highest", 0.6)):
        table = {"top1_error": [0.9, 0.3], "top1_error_worst": [0.9, worst], "loss": [2.0, 1.0]}
        write_run(tmp_path / name, table=table, name=name)
    groups = groups_of(tmp_path)
    worst_tenths = compare(groups, [choose_target(groups)], {}).worst
    assert {label: each.mean for label, each in worst_tenths.items()} == {"name=highest": 0.6}
