"""``rounds=0`` evaluates the initial model and trains nothing."""

from __future__ import annotations

import pytest
import torch
from support.every_strategy import run

import fedsim
from fedsim.cli.main import main
from fedsim.optimizers import CosineDecay
from fedsim.runs import load_all
from fedsim.simulation.selection import ClientCurriculum
from fedsim.strategies.fedavg import FedAvg

DIGITS = ["data=digits", "model=logistic", "partition=iid", "clients=4", "cohort=4"]


@pytest.mark.parametrize(
    "words",
    ["fedavg schedule=cosine selection=curriculum", "fedbuff", "fedcompass", "single_merge topology=rising_pull"],
)
def test_it_has_the_first_row_of_a_longer_run(words, tmp_path, caplog):
    tested = run(*words.split(), *DIGITS, "rounds=0", out=tmp_path / "tested")
    assert not [each for each in caplog.records if each.levelname == "WARNING"]
    trained = run(*words.split(), *DIGITS, "rounds=1", out=tmp_path / "trained")
    assert tested.metrics.loss.tolist() == trained.metrics.loss.tolist()[:1]
    assert (tested.summary["updates"], tested.summary["stopped"]) == (0, "rounds")


@pytest.mark.parametrize(
    "privacy", ["privacy=gaussian privacy.epsilon=3", "privacy=examples privacy.epsilon=3", "privacy=gaussian"]
)
def test_an_initial_model_keeps_its_metrics_and_its_epsilon(privacy, tmp_path):
    words = [*DIGITS, "strategy.weighting=uniform", "local.steps=2", *privacy.split()]
    trained = run("fedavg", *words, "rounds=2", out=tmp_path / "trained")
    words += [f"initial={tmp_path / 'trained/model.safetensors'}", "privacy.budget=3"]
    tested = run("fedavg", *words, "rounds=0", out=tmp_path / "tested")
    assert "noise multiplier" not in tested.guarantee.describe()
    torch.testing.assert_close(tested.model, trained.model, rtol=0, atol=0)
    for column in ("loss", "epsilon"):
        assert tested.metrics[column].tolist() == [pytest.approx(trained.metrics[column].iloc[-1], rel=1e-9)]


@pytest.mark.parametrize(
    "strategy",
    [
        "fedavg schedule=cosine selection=curriculum", "scaffold", "fedbuff", "fedcompass",
        "dpsgd topology=rising_pull", "fedavg privacy=examples privacy.epsilon=3 local.steps=2",
    ],
)  # fmt: skip
@pytest.mark.parametrize("command", [["resume", "run"], ["run", "-m", "hydra/launcher=basic", "out=run"]])
def test_it_is_continued_to_the_bits_of_one_run(strategy, command, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    words = [*f"strategy={strategy}".split(), *DIGITS[:-1], "checkpoint.keep_final=true"]
    start = ["run", "out=run", *words]
    if "-m" in command:
        start = command = [*command, *words]
    assert main([*start, "rounds=0"]) == main([*command, "rounds=2"]) == 0
    assert "checkpoint" not in " ".join(each.message for each in caplog.records if each.levelname == "WARNING")
    assert main(["run", *words, "rounds=2", "out=whole"]) == 0
    (continued,), whole = load_all(["run"]), fedsim.load("whole")
    assert continued.metrics.equals(whole.metrics)
    assert continued.manifest["events_sha256"] == whole.manifest["events_sha256"]
    torch.testing.assert_close(continued.model, whole.model, rtol=0, atol=0)


class Planning(FedAvg):
    def start(self, fed):
        super().start(fed)
        self.share = 1 / (1 + (fed.round_limit or 0))

    def aggregate(self, fed, replies):
        return fed.model + self.share * fedsim.mean_update(replies, "samples")


@pytest.mark.parametrize(
    ("method", "first"), [(Planning, fedsim.Stop(rounds=0)), (FedAvg, fedsim.Stop(rounds=2, target=1000))]
)
def test_a_program_continues_a_run_that_has_ended_at_its_start(method, first, tmp_path):
    def simulate(stop, **more):
        keep = fedsim.CheckpointSchedule(keep_final=True)
        return fedsim.simulate(method(), fedsim.Quadratic(), stop=stop, checkpoint=keep, **more)

    assert simulate(first, out=tmp_path / "run").summary["updates"] == 0
    continued = simulate(fedsim.Stop(rounds=2), out=tmp_path / "run", resume=True)
    whole = simulate(fedsim.Stop(rounds=2), out=tmp_path / "whole")
    assert continued.metrics.equals(whole.metrics)
    torch.testing.assert_close(continued.model, whole.model, rtol=0, atol=0)


def test_its_folder_is_listed_and_reported(tmp_path, capsys):
    assert main(["run", *DIGITS, "rounds=0", f"out={tmp_path / 'run'}"]) == 0
    assert main(["list", str(tmp_path)]) == main(["report", str(tmp_path / "run")]) == 0
    assert f"{100 * fedsim.load(tmp_path / 'run').metrics.accuracy.item():.1f} %" in capsys.readouterr().out


def test_a_schedule_without_rounds_suits_no_other_run():
    method = FedAvg(fedsim.LocalSGD(schedule=CosineDecay(0)))
    assert len(fedsim.simulate(method, fedsim.Quadratic(), stop=fedsim.Stop(rounds=0)).metrics) == 1
    with pytest.raises(fedsim.ConfigError, match="only suits a run with rounds=0"):
        fedsim.simulate(FedAvg(method.jobs["train"]), fedsim.Quadratic(), stop=fedsim.Stop(rounds=2))


def test_nor_does_a_curriculum_without_rounds():
    with pytest.raises(fedsim.ConfigError, match="only suits a run with rounds=0"):
        fedsim.simulate(FedAvg(), fedsim.Quadratic(), selection=ClientCurriculum(0, order="random"))
