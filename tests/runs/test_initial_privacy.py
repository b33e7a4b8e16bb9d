"""Epsilon follows the model: runs that start from other runs, and runs that get a larger privacy budget."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes

import fedsim
from fedsim import CheckpointSchedule, ConfigError, Dataset, GaussianNoise, Round, Stop
from fedsim.cli.main import main
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.communication.privacy import epsilon
from fedsim.core.records.release_keys import FALSE_EPSILON, UNSOUND
from fedsim.data.partitions import Dirichlet, Iid
from fedsim.formats.from_2 import from_2
from fedsim.formats.upgrade import upgrade_summary
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.spiderboost import SpiderBoost

NOISE = GaussianNoise(clip=0.1, noise_multiplier=2.0)
FIRST = "first/model.safetensors"
UNCOVERED = ("the initial model",)


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def trained(
    out: str | None, rounds: int, sampling: str = "binomial", data: int = 0, partition: Any = None, **more: Any
) -> fedsim.Run:
    x = np.random.default_rng(data).normal(size=(60, 3)).astype("float32")
    y = (x[:, 0] > 0).astype(int)
    examples = Dataset.from_arrays(x[:48], y[:48], x[48:], y[48:], scaling="none")
    strategy = more.pop("strategy", None) or FedAvg(weighting="uniform", round=Round(sampling=sampling))
    settings = {"clients": 4, "cohort": 2, "privacy": NOISE, "seed": len(out or ""), **more}
    problem = fedsim.Classification(examples, Logistic(), partition or Iid())
    return fedsim.simulate(strategy, problem, stop=Stop(rounds=rounds), out=out, **settings)


def test_a_chain_has_the_epsilon_of_one_long_run() -> None:
    first = trained("first", 3)
    trained("second", 2, initial=FIRST)
    shutil.rmtree("first")
    third = trained(None, 1, initial="second/model.safetensors")
    assert third.guarantee.epsilon == third.metrics.epsilon.iloc[-1] == pytest.approx(epsilon(6, 2, 1e-5, 0.5))
    assert (third.guarantee.earlier_runs, third.guarantee.not_covered) == (2, ())
    assert third.summary["privacy"]["own_epsilon"] == epsilon(1, 2, 1e-5, 0.5)
    assert fedsim.load("second").metrics.epsilon.iloc[0] == first.guarantee.epsilon


@pytest.mark.parametrize("privacy", [NOISE, GaussianNoise("client"), ExampleNoise(), None])
def test_each_run_of_a_chain_draws_other_noise_with_the_same_seed(privacy: Any) -> None:
    def model(out: str, rounds: int, initial: str | None = None) -> np.ndarray:
        strategy = FedAvg(fedsim.LocalSGD(lr=1e-3, steps=1), "uniform") if privacy else SpiderBoost(noise=1e3)
        x = np.zeros((60, 500), "float32")  # so that the weights have no gradient
        problem = fedsim.Classification(Dataset.from_arrays(x, np.arange(60) % 2), Logistic(), Iid())
        settings = {"clients": 4, "cohort": 4, "privacy": privacy, "initial": initial, "out": out}
        run = fedsim.simulate(strategy, problem, stop=Stop(rounds=rounds), **settings)
        return max(run.model.values(), key=torch.numel).flatten().numpy()

    models = [model("start", 0), model("first", 1), model("second", 1, FIRST)]
    models.append(model("third", 1, "second/model.safetensors"))
    assert np.abs(np.corrcoef(np.diff(models, axis=0)) - np.eye(3)).max() < 0.2


@pytest.mark.parametrize(("seeds", "is_sound"), [([1], True), ([1, 0], False)])
def test_a_run_of_format_2_keeps_its_noise_unless_it_has_repeated_it(seeds: list[int], is_sound: bool) -> None:
    manifest = from_2({"seed": 0}, {"fedsim": "0.13.0", "initial_privacy": {"seeds": seeds}})[1]
    assert (manifest["initial_privacy"]["noise_key"], UNSOUND not in manifest) == (0, is_sound)
    summary = upgrade_summary({}, fedsim.Run(None, {"seed": 0}, manifest, finished=True))
    assert (FALSE_EPSILON not in summary) == is_sound


def test_runs_with_different_noise_add_their_precisions() -> None:
    trained("first", 3, "fixed", cohort=4)
    second = trained(None, 2, "fixed", cohort=4, initial=FIRST, privacy=GaussianNoise("client", noise_multiplier=4))
    # A client is replaced, which doubles the sensitivity.
    assert second.guarantee.epsilon == pytest.approx(epsilon(1, 1 / math.sqrt(3 / 1**2 + 2 / 2**2), 1e-5))
    assert second.guarantee.not_covered == ()
    assert "neighbours" in trained(None, 1, initial=FIRST).guarantee.caveat


def test_a_strategy_with_its_own_noise_counts_the_initial_model() -> None:
    def spider(out: str | None, rounds: int, **more: Any) -> fedsim.Run:
        return trained(out, rounds, strategy=SpiderBoost(noise=3.0), privacy=None, cohort=4, **more)

    spider("first", 2)
    second = spider(None, 1, initial=FIRST)
    assert second.guarantee.epsilon == second.metrics.epsilon.iloc[-1]
    assert second.guarantee.epsilon == pytest.approx(spider(None, 3).guarantee.epsilon)


@pytest.mark.parametrize(
    "origin", [{"privacy": None}, {"data": 1}, {"clients": 3}, {"partition": Dirichlet()}, "copy", "damaged"]
)
def test_any_other_origin_is_not_covered_in_the_whole_chain(origin: Any, caplog: pytest.LogCaptureFixture) -> None:
    trained("first", 1, **(origin if isinstance(origin, dict) else {}))
    if origin == "damaged":
        summary = json.loads(Path("first/summary.json").read_text())
        summary["releases"]["number"] = -5
        Path("first/summary.json").write_text(json.dumps(summary))
    second = trained("second", 1, initial=shutil.copy(FIRST, "copy.safetensors") if origin == "copy" else FIRST)
    assert (second.guarantee.epsilon, second.guarantee.not_covered) == (epsilon(1, 2, 1e-5, 0.5), UNCOVERED)
    assert "epsilon does not cover the initial model" in caplog.text
    assert trained(None, 1, initial="second/model.safetensors").guarantee.not_covered == UNCOVERED


def test_a_file_that_the_run_has_not_written_is_not_covered() -> None:
    trained("first", 1), trained("plain", 1, privacy=None)
    shutil.copy("plain/model.safetensors", FIRST)
    assert trained(None, 1, initial=FIRST).guarantee.not_covered == UNCOVERED


@pytest.mark.parametrize("sampling", ["binomial", "fixed"])
def test_the_releases_of_an_earlier_release_follow_from_its_epsilon(sampling: str) -> None:
    trained("first", 4, sampling)
    recorded = trained(None, 1, sampling, initial=FIRST).guarantee
    summary = json.loads(Path("first/summary.json").read_text())
    del summary["releases"]
    Path("first/summary.json").write_text(json.dumps(summary))
    assert trained(None, 1, sampling, initial=FIRST).guarantee == recorded


def with_budget(out: str | None, releases: int, **more: Any) -> fedsim.Run:
    privacy = GaussianNoise(clip=0.1, noise_multiplier=2.0, budget=epsilon(releases + 0.5, 2, 1e-5, 0.5))
    kept = CheckpointSchedule(keep_final=out is not None)
    return trained(out, 50, privacy=privacy, checkpoint=kept, seed=9, **more)


def test_the_budget_limits_one_run_and_a_resume_may_raise_it(caplog: pytest.LogCaptureFixture) -> None:
    trained("first", 3)
    assert with_budget("second", 2, initial=FIRST).summary["round"] == 2
    assert "limits this run alone" in caplog.text
    long = with_budget(None, 4, initial=FIRST)
    Path("first/summary.json").unlink()  # the resumed run has recorded what it needs
    with pytest.raises(ConfigError, match="can only raise its budget"):
        with_budget("second", 1, initial=FIRST, resume=True)
    resumed = with_budget("second", 4, initial=FIRST, resume=True)
    assert hashes(resumed) == hashes(long)
    assert resumed.guarantee.epsilon == pytest.approx(epsilon(7, 2, 1e-5, 0.5))


def test_the_command_line_raises_the_budget(capsys: pytest.CaptureFixture[str]) -> None:
    run = "run problem=quadratic clients=4 cohort=4 privacy=gaussian strategy.weighting=uniform"
    run += " privacy.noise_multiplier=8"
    two, four = (epsilon(releases + 0.5, 4, 1e-5) for releases in (2, 4))
    assert main([*run.split(), f"privacy.budget={two}", "checkpoint.keep_final=true", "out=run"]) == 0
    for budget, message in ((two / 2, "can only raise"), ("abc", "can only raise"), (two * 1.01, "could exceed it")):
        assert main(["resume", "run", f"privacy.budget={budget}"]) == 2
        assert message in capsys.readouterr().err
    assert main(["resume", "run", f"privacy.budget={four}"]) == 0
    resumed = fedsim.load("run")
    assert (resumed.summary["round"], resumed.setting("privacy.budget")) == (4, four)
