"""A run saves the model with the best validation value, and ``patience`` ends it when that value stops improving."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from support import interrupted, pretrained
from support.grids import deployed, grid_of
from support.small_runs import small
from torch import nn

import fedsim
from fedsim.cli.main import main
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import Interrupted
from fedsim.data.partitions import Dirichlet
from fedsim.problems.models import Mlp
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

ROUNDS = 12


def normed() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3))


def simulate(kind: str, out: Path | None, stop: fedsim.Stop | None = None, **more: Any) -> fedsim.Run:
    """A noisy run, whose few validation examples are classified best long before its end."""
    settings = {"private": "head", "client_test": 0.2} if kind == "personal" else {}
    problem = fedsim.Classification(small().data, normed if kind == "batchnorm" else Mlp(6), Dirichlet(5), **settings)
    strategy = {"peers": DFedAvg, "asynchronous": FedBuff}.get(kind, FedAvg)(fedsim.LocalSGD(lr=0.5, steps=4))
    strategy.weighting = "uniform"
    more.setdefault("checkpoint", fedsim.CheckpointSchedule(own_models=kind in ("peers", "personal")))
    stop = stop or fedsim.Stop(rounds=ROUNDS)
    return fedsim.simulate(strategy, problem, stop=stop, clients=8, cohort=8, out=out, **more)


def models(folder: Path, prefix: str = "") -> dict[str, bytes]:
    """The tensors of the model and of the personal models."""
    files = [folder / f"{prefix}model.safetensors", *folder.glob(f"{prefix}own_models/*")]
    return {
        f"{file.name.removeprefix(prefix)} {name}": tensor.numpy().tobytes()
        for file in files
        for name, tensor in load_file(file).items()
    }


@pytest.mark.parametrize("kind", ["batchnorm", "peers", "personal", "asynchronous"])
def test_the_best_model_is_the_final_model_of_a_run_that_ends_in_the_best_round(kind: str, tmp_path: Path) -> None:
    run = simulate(kind, tmp_path / "long")
    row = run.metrics.loc[run.metrics["val_accuracy"].idxmax()]
    best = run.summary["best"]
    assert (best["metric"], best["round"], best["time"]) == ("val_accuracy", row["round"], row["time"])
    assert best["metrics"]["accuracy"] == row["accuracy"]
    simulate(kind, tmp_path / "short", fedsim.Stop(rounds=best["round"]))
    assert models(tmp_path / "long", "best_") == models(tmp_path / "short")
    assert simulate(kind, tmp_path / "long", fedsim.Stop(rounds=1), overwrite=True).summary["round"] == 1


@pytest.mark.usefixtures("signals")
def test_the_best_models_survive_a_resume_on_the_disk(tmp_path: Path) -> None:
    patient = fedsim.Stop(patience=3)
    whole = simulate("personal", tmp_path / "whole", patient)
    assert whole.summary["stopped"] == "patience"
    assert whole.summary["round"] == whole.metrics["val_accuracy"].idxmax() + 3

    def interrupt(sim: Any) -> None:
        if sim.round == whole.summary["round"] - 1:
            os.kill(os.getpid(), signal.SIGTERM)

    out, schedule = tmp_path / "run", fedsim.CheckpointSchedule(own_models=True, client_gigabytes=0)
    with pytest.raises(Interrupted, match=r"continue with: fedsim\.simulate\(\.\.\., out='.*run', resume=True\)"):
        simulate("personal", out, patient, observer=interrupt, checkpoint=schedule)
    assert models(out, "best_").items() <= models(tmp_path / "whole", "best_").items()
    assert simulate("personal", out, patient, resume=True, checkpoint=schedule).summary == whole.summary
    assert models(out, "best_") == models(tmp_path / "whole", "best_") != models(out)


@pytest.mark.parametrize("resumed", [False, True])
def test_patience_counts_new_models_only(tmp_path: Path, resumed: bool) -> None:
    def run(**more: Any) -> fedsim.Run:
        strategy = FedBuff(fedsim.LocalSGD(lr=0), buffer_size=8)  # a step in every fourth round, and none is better
        return fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(patience=2), clients=4, cohort=2, **more)

    summary = (interrupted(run, tmp_path / "run", lambda sim: sim.round >= 6) if resumed else run()).summary
    assert (summary["stopped"], summary["version"], summary["round"]) == ("patience", 2, 8)


def test_patience_alone_ends_a_run_whose_model_never_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.simulation.evaluating.evaluation._MAXIMUM_UNCHANGED", 5)
    for rounds, expected in ((None, ("patience", 5)), (9, ("rounds", 9))):
        stop = fedsim.Stop(rounds=rounds, patience=2)
        summary = fedsim.simulate(FedBuff(buffer_size=100), fedsim.Quadratic(), stop=stop, clients=2, cohort=2).summary
        assert (summary["stopped"], summary["round"]) == expected


def test_test_data_never_decide(tmp_path: Path) -> None:
    class ByTest(fedsim.Classification):
        target_metric = ("accuracy", "above")

    def run(validation: float, **limits: Any) -> fedsim.Run:
        problem = ByTest(small().data, Mlp(6), validation=validation)
        stop = fedsim.Stop(rounds=1, **limits)
        return fedsim.simulate(FedAvg(), problem, stop=stop, clients=4, out=tmp_path / str(validation))

    assert run(0.1).summary["best"]["metric"] == "val_accuracy"
    with pytest.raises(fedsim.ConfigError, match=r"patience=2: .* no validation metric; set problem\.validation"):
        run(0, patience=2)
    assert "best" not in run(0).summary
    assert not list(tmp_path.glob("0/best*"))


@pytest.mark.parametrize("words", ["patience=0", "patience=1.5", "patience=2 eval_every=0"])
def test_a_patience_that_cannot_work_is_rejected(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "problem=quadratic", *words.split()]) == 2
    assert capsys.readouterr().err.startswith(f"fedsim: {words.split()[0]}: ")


def test_epsilon_does_not_cover_a_choice_by_examples_of_clients(caplog: pytest.LogCaptureFixture) -> None:
    more = {"stop": fedsim.Stop(rounds=2, patience=5), "privacy": GaussianNoise(noise_by="client")}
    at_server = simulate("plain", None, **more)
    assert "epsilon" not in at_server.summary["best"]["metrics"]
    assert "early stopping" not in at_server.guarantee.not_covered
    problem = fedsim.Classification(small().data, Mlp(6), Dirichlet(5), client_validation=0.2)
    at_both = fedsim.simulate(FedAvg(weighting="uniform"), problem, clients=8, cohort=8, **more)
    assert "early stopping" not in at_both.guarantee.not_covered
    assert "best model" not in caplog.text
    at_clients = simulate("personal", None, checkpoint=None, **more)
    assert "early stopping" in at_clients.guarantee.not_covered
    assert "does not cover the choice of the best model" in caplog.text


def test_a_deployment_saves_its_best_model_and_stops_early(tmp_path: Path) -> None:
    run = deployed(grid_of(tmp_path, "rounds=50", "patience=2", "local.lr=0", speeds=(0.25, 0.5, 1.0)))
    assert (run.summary["stopped"], run.summary["round"], run.summary["best"]["round"]) == ("patience", 2, 0)
    assert models(tmp_path / "out", "best_").keys() == models(tmp_path / "out").keys()


def test_the_best_adapters_are_saved_for_peft(tmp_path: Path) -> None:
    two = pretrained.TwoClients("bert")

    class Worsening(fedsim.Classification):
        """The second of its evaluations is the best."""

        values = iter([0.0, 1.0, 0.5, 0.0, 1.0])

        def evaluate(self, x: torch.Tensor) -> dict[str, float]:
            return super().evaluate(x) | {"val_accuracy": next(self.values)}

    model = pretrained.with_adapters(pretrained.tiny_model("bert"), "bert")
    for rounds in (2, 1):
        data = fedsim.Dataset.from_examples(two.examples * 2, two.examples, collate=two.collate)
        problem, stop = Worsening(data, model), fedsim.Stop(rounds=rounds)
        fedsim.simulate(FedAvg(fedsim.LocalSGD(steps=1)), problem, stop=stop, clients=2, out=tmp_path / str(rounds))
    best, last, first = (
        (tmp_path / folder / "adapter_model.safetensors").read_bytes()
        for folder in ("2/best_pretrained", "2/pretrained", "1/pretrained")
    )
    assert best == first != last
    assert models(tmp_path / "2", "best_") == models(tmp_path / "1")
