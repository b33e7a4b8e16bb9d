"""A strategy's own metrics are columns, and the model that a run saves is the one that it has evaluated."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.every_strategy import NAMES, SMALL_OTHERWISE, SMALLEST, assembled

import fedsim
from fedsim.runs.preparation.prepare import starting_model
from fedsim.strategies.fedavg import FedAvg


def run(strategy: fedsim.Strategy, problem: Any = None, **options: Any) -> fedsim.Run:
    stop = fedsim.Stop(rounds=2)
    return fedsim.simulate(strategy, problem or fedsim.Quadratic(), stop=stop, clients=4, cohort=4, **options)


def logging(metrics: Any) -> FedAvg:
    return type("Logged", (FedAvg,), {"metrics": lambda self, fed: metrics(fed)})()


def test_tensors_and_numpy_numbers_are_columns(tmp_path: Path) -> None:
    kept = torch.zeros(1, 1, dtype=torch.bfloat16)

    def metrics(fed: fedsim.Federation) -> dict[str, Any]:
        n = fed.version
        values = kept.fill_(n), torch.tensor(1.0, requires_grad=True) * n, np.float32(n), np.int64(n), np.array([n])
        return {**dict(zip("abcde", values, strict=True)), "later": n or None, "flag": np.bool_(n)}

    run(logging(metrics), out=tmp_path)
    stored = fedsim.load(tmp_path)
    assert stored.metrics[list("abcde")].to_numpy().T.tolist() == [[0, 1, 2]] * 5
    assert stored.metrics.later.isna().tolist() == [True, False, False]
    assert stored.summary["metrics"]["flag"] == 1


@pytest.mark.parametrize("value", [torch.ones(2), np.ones(0), "0.5", [1.0], {"a": 1}, 1j])
def test_other_values_fail_by_name_before_training(value: Any, tmp_path: Path) -> None:
    with pytest.raises(fedsim.SimulationError, match=r"metric 'mine' of Logged.metrics\(\): .* must be one number"):
        run(logging(lambda fed: {"mine": value}), out=tmp_path)
    assert fedsim.load(tmp_path).summary["updates"] == 0


@pytest.mark.parametrize("returned", [None, 1.0, {0: 1.0}])
def test_metrics_need_names(returned: Any) -> None:
    with pytest.raises(fedsim.SimulationError, match="must return a dict of numbers by name"):
        run(logging(lambda fed: returned))


class Halved(FedAvg):
    def views(self, fed: fedsim.Federation) -> dict[str, torch.Tensor]:
        return {"global": fed.model / 2}


class Counting(FedAvg):
    calls = 1

    def views(self, fed: fedsim.Federation) -> dict[str, torch.Tensor]:
        self.calls += 1
        return {"global": fed.model / self.calls}


@pytest.mark.parametrize("options", [{}, {"eval_every": 0}, {"eval_seconds": 7.0}])
def test_the_view_global_is_saved(options: dict[str, Any], tmp_path: Path) -> None:
    expected = {name: each / 2 for name, each in run(FedAvg()).model.items()}
    for done in (run(Halved(), out=tmp_path, **options), fedsim.load(tmp_path)):
        torch.testing.assert_close(dict(done.model), expected, rtol=0, atol=0)


def test_a_view_that_changes_with_each_call_is_saved_as_evaluated(tmp_path: Path) -> None:
    reported = run(Counting(), out=tmp_path).metrics.distance.iloc[-1]
    assert run(FedAvg(), initial=tmp_path / "model.safetensors").metrics.distance[0] == reported


def test_personal_models_share_the_layers_of_the_view(tmp_path: Path) -> None:
    words = "data=digits", "clients=4", "rounds=1", "problem.private=head", "problem.client_test=0.2"
    parts = assembled("fedavg", *words, "checkpoint.own_models=true", out=tmp_path)
    done = run(Halved(), parts.problem, checkpoint=parts.checkpoint, out=tmp_path)
    own = load_file(tmp_path / "own_models/0.safetensors")
    assert {name for name in own if not own[name].equal(done.model[name])} == set(done.summary["initial_in_model"])


WITHOUT_GLOBAL_MODEL = {"fedproto", "hyperfl", "local"}


@pytest.mark.parametrize("name", sorted({*NAMES, *SMALLEST} - WITHOUT_GLOBAL_MODEL))
def test_the_file_of_each_strategy_has_the_reported_metrics(name: str, tmp_path: Path) -> None:
    usual = ["data=digits", "model=logistic", "clients=10", "cohort=5", *SMALL_OTHERWISE.get(name, ())]
    parts = assembled(name, *SMALLEST.get(name, usual), "rounds=3", out=tmp_path)
    reported, problem = parts.run().summary["metrics"], parts.problem
    scored = problem.evaluate(starting_model(tmp_path / "model.safetensors", problem))
    assert scored == pytest.approx({key: reported[key] for key in scored}, rel=1e-6)
    if "accuracy" in reported and parts.choices["data"] == "digits":
        x = problem.test_x
        pixels = (16 * (x - x.min()) / (x.max() - x.min())).round()
        predicted = fedsim.load(tmp_path).predict(pixels)["prediction"].astype(int)
        assert (predicted == problem.test_y.numpy()).mean() == pytest.approx(reported["accuracy"])


@pytest.mark.parametrize("name", sorted(WITHOUT_GLOBAL_MODEL))
def test_a_start_from_a_model_that_was_not_evaluated_warns(name: str, tmp_path: Path, caplog: Any) -> None:
    parts = assembled(name, *SMALLEST[name], "rounds=1", out=tmp_path)
    parts.run()
    starting_model(tmp_path / "model.safetensors", parts.problem)
    assert f"initial={tmp_path}" in caplog.text
