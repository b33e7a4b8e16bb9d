"""A loss that explodes is announced once, and marked in reports."""

from __future__ import annotations

import csv
import json
import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support import interrupted
from support.written_runs import groups_of, write_run

import fedsim
from fedsim import LocalSGD, Stop, Strategy, report
from fedsim.aggregation.robust import Median
from fedsim.cli.main import main
from fedsim.core.records.explosion import explosion
from fedsim.problems.convex import Bilinear, Quadratic
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.run_metrics import how_diverged
from fedsim.report.computed.targets import choose_target
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg


@pytest.mark.parametrize(
    ("metrics", "expected"),
    [
        ({"loss": [2.3, 40.0, 5e4]}, "loss rose from 2.3 to 5e+04"),
        ({"loss": [2.3, 1.0, math.nan]}, "loss is not finite"),
        ({"loss": [2.3, 60.0, 2.29], "accuracy": [0.1, 0.1, 0.1]}, "loss rose from 2.3 to 60"),  # all units have died
        ({"loss": [2.3, 32.0], "accuracy": [0.1, 0.3]}, "loss rose from 2.3 to 32"),
        ({"loss": [2.3, 30.0, 15.0], "accuracy": [0.1, 0.6, 0.7]}, None),
        ({"loss": [2.3, 1.0], "nodes_loss": [2.3, 1e6]}, "nodes_loss rose from 2.3 to 1e+06"),
        ({"loss": [-3.0, 400.0]}, "loss rose from -3 to 400"),
        ({"loss": [2.3, 500.0, 0.7]}, None),
        ({"loss": [2.3, 1.0], "nodes_loss": [2.3, 30.0], "accuracy": [0.1, 0.6]}, None),  # peers of one class
        ({"loss": [0.001, 0.3]}, None),  # from a trained model
        ({"loss": [2.3, 1.0], "own_client_loss": [2.3, 1e4]}, None),
        ({"loss": [math.nan, math.nan]}, None),
    ],
)
def test_explosions_are_told_from_runs_that_learn(metrics: dict[str, list[float]], expected: str | None) -> None:
    assert explosion(metrics, {"applied": 5}, {}) == expected


def run(lr: float, kind: Any = FedAvg, problem: Any = Quadratic, steps: int = 2, **settings: Any) -> fedsim.Run:
    strategy = kind(LocalSGD(lr=lr, steps=steps))
    return fedsim.simulate(strategy, problem(), stop=Stop(rounds=8), clients=4, cohort=4, **settings)


@pytest.mark.parametrize(
    ("lr", "settings"),
    [
        (5.0, {}), (5.0, {"kind": DPSGD, "steps": 1}), (5.0, {"problem": Bilinear}), (5.0, {"eval_every": 100}),
        (1e15, {"steps": 30}), (1e15, {"steps": 30, "eval_every": 0}),
    ],
)  # fmt: skip
def test_an_explosion_is_announced_once_and_found_in_the_files(
    lr: float, settings: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(lr, out=tmp_path, **settings)
    for text in (capsys.readouterr().err, (tmp_path / "run.log").read_text()):
        assert text.count("the run diverges") == 1
        assert f"lower local.lr (now {lr:g})" in text
    assert how_diverged(fedsim.load(tmp_path))


def test_updates_of_a_wrong_shape_are_not_blamed_on_the_rate_alone(caplog: pytest.LogCaptureFixture) -> None:
    class TooShort(LocalSGD):
        def finish(self, ctx: Any, x: Any) -> dict[str, Any]:
            return {"delta": x[:, :1]}

    fedsim.simulate(FedAvg(TooShort(steps=1)), Quadratic(), stop=Stop(rounds=2), clients=2, cohort=2)
    assert "all updates were rejected; the warnings above say why" in caplog.text


def test_the_advice_names_a_rate_that_the_strategy_stores_under_another_name(caplog: pytest.LogCaptureFixture) -> None:
    class Mixing(Strategy):
        def __init__(self, local: LocalSGD, server_lr: float = 0.9) -> None:
            super().__init__(local)
            self.alpha = server_lr

        def on_online(self, fed: Any, client: int) -> None:
            fed.dispatch(client)

        def on_reply(self, fed: Any, reply: Any) -> None:
            fed.publish(fed.model + self.alpha * reply["delta"], used=[reply])
            fed.dispatch(reply.client)

    run(0.1, partial(Mixing, server_lr=500))
    assert "lower local.lr (now 0.1) or strategy.server_lr (now 500)" in caplog.text


def test_a_run_that_learns_is_not_announced(caplog: pytest.LogCaptureFixture) -> None:
    assert how_diverged(run(0.05)) is None
    assert "diverges" not in caplog.text


@pytest.mark.parametrize("round", [1, 6])
def test_a_resumed_run_is_announced_once(round: int, tmp_path: Path) -> None:
    resumed = interrupted(partial(run, 3.0), tmp_path, lambda sim: sim.round == round)
    assert resumed.path is not None
    assert (resumed.path / "run.log").read_text().count("the run diverges") == 1


def test_every_format_marks_diverged_seeds_and_shows_the_largest_epsilon(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, seed, loss, epsilon in [("a", 0, 1.0, 2.5), ("a", 1, math.nan, 3.5), ("b", 0, 1.0, None)]:
        table = {"accuracy": [0.1, 0.5], "loss": [2.3, loss]}
        path = write_run(tmp_path / f"{name}{seed}", seed=seed, table=table, name=name)
        privacy = {"epsilon": epsilon, "delta": 1e-5, "neighbours": "replace", "noise_multiplier": 1.0}
        summary = {"metrics": {"loss": None if math.isnan(loss) else loss}, **({"privacy": privacy} if epsilon else {})}
        (path / "summary.json").write_text(json.dumps(summary))
    assert report.main([str(tmp_path)]) == 0
    out, err = capsys.readouterr()
    assert "group name=a: diverged (seed 1: loss is not finite)" in err
    rows = list(csv.DictReader((tmp_path / "report.csv").read_text().splitlines()))
    assert [(row["epsilon"], row["diverged"]) for row in rows] == [("3.5", "1"), ("", "0")]
    groups = groups_of(tmp_path)
    first, *_ = report.text_tables(compare(groups, [choose_target(groups)], {}))
    assert [row[-2:] for row in (first.columns, *first.rows)] == [["epsilon", "diverged"], ["3.5", "1/2"], ["-", "-"]]
    for text in (out, (tmp_path / "report.md").read_text()):
        assert "1/2" in text
        assert "3.5" in text
        assert "delta 1e-05" in text
    assert "name=a: epsilon 3.5 (delta 1e-05" in text


def test_warnings_advise_only_the_settings_that_a_subclass_takes(caplog: pytest.LogCaptureFixture) -> None:
    class Fixed(FedAvg):
        def __init__(self, local=None):
            super().__init__(local, aggregator=Median())
            self.step_size = 1.0

    fedsim.simulate(Fixed(LocalSGD(lr=50)), Quadratic(), stop=Stop(rounds=3), clients=3, cohort=3)
    assert "lower local.lr (now 50)" in caplog.text
    assert "strategy." not in caplog.text


@pytest.mark.parametrize(
    "method", ["fedavg", "fedbuff", "fedavg round.over_selection=2 round.stragglers=late", "dfedavg"]
)
def test_only_a_single_run_fails_if_all_updates_were_rejected(method: str, tmp_path: Path) -> None:
    words = f"run strategy={method} problem=quadratic clients=4 cohort=2 rounds=2 local.steps=30 local.lr=1e15".split()
    for _ in range(2):  # also when the run is complete already
        assert main([*words, f"out={tmp_path}/run"]) == 1
    assert fedsim.load(tmp_path / "run").finished
    assert main([*words, "local.lr=5", f"out={tmp_path}/diverged"]) == 0
    if method == "fedavg":
        assert main([*words, "-m", "--jobs=1", f"out={tmp_path}/sweep"]) == 0
