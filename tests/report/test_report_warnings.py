"""Warnings of results that cannot be compared: other problems, and stored runs with a reversed metric."""

import json

import pytest
import torch

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.compose import parse
from fedsim.core.errors import warn_once
from fedsim.data import Dataset
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.validation import values_by_key, warn_of_own_defaults


def top1_error(outputs, targets):
    return (outputs.argmax(1) != targets).double()


def classification(**settings):
    x = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    return fedsim.Classification(Dataset.from_arrays(x, x[:, :3].argmax(1)), Logistic(), **settings)


@pytest.mark.sample(1)
@pytest.mark.parametrize("better", ["larger", "smaller"])
@pytest.mark.parametrize(("target", "client_test"), [(0.2, 0), (None, 0.3)])
def test_a_stored_run_with_a_reversed_metric_is_named(better, target, client_test, tmp_path, capsys):
    """0.1.0 took larger errors to be better, and stored no direction."""
    problem = classification(metrics=[top1_error], better=better, client_test=client_test)
    stop, every = fedsim.Stop(rounds=20, target=target), 20 if client_test else 0
    fedsim.simulate(FedAvg(), problem, stop=stop, clients=5, client_eval_every=every, out=tmp_path / "run")
    for name, key in (("summary.json", "better"), ("manifest.json", "format")):
        content = json.loads((tmp_path / "run" / name).read_text())
        del content[key]
        (tmp_path / "run" / name).write_text(json.dumps(content))
    assert main(["report", str(tmp_path), "--format", "markdown"]) == 0
    assert ("the wrong way round" in capsys.readouterr().err) == (better == "larger")


@pytest.mark.slow
def test_groups_with_different_problems_get_a_warning(tmp_path, capsys):
    for problem in (fedsim.Quadratic(), fedsim.LeastSquares()):
        fedsim.simulate(
            FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=10, out=tmp_path / type(problem).__name__
        )
    assert main(["report", str(tmp_path), "--format", "markdown"]) == 0
    assert "groups learn different problems (LeastSquares, Quadratic)" in capsys.readouterr().err


@pytest.mark.parametrize(("more", "warnings"), [([], 1), (["problem=quadratic"], 0)])
def test_a_sweep_names_what_its_strategies_bring(more, warnings, caplog):
    warn_once.cache_clear()
    words = ["strategy=fedavg,fedzo", "seed=0,1", *more]
    warn_of_own_defaults(words, values_by_key(parse(words)))
    assert caplog.text.count("strategy=fedzo: brings problem=quadratic clients=10") == len(caplog.messages) == warnings


def test_the_summary_and_the_last_line_show_a_divergence():
    for lr, diverges in ((3, True), (0.1, False)):
        run = fedsim.simulate(FedAvg(fedsim.LocalSGD(lr=lr)), fedsim.Quadratic(), stop=fedsim.Stop(rounds=10))
        assert ("diverged" in run.summary) == ("DIVERGED" in run.describe()) == diverges


def test_a_model_without_shared_parameters_gets_a_warning(caplog):
    warn_once.cache_clear()
    fedsim.simulate(FedAvg(), classification(private="head", client_test=0.2), stop=fedsim.Stop(rounds=1), clients=5)
    assert "all parameters are private" in caplog.text
