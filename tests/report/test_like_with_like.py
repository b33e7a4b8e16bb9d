"""Reports compare columns of one meaning, and warn if the spacing of evaluations could change their result."""

import re

import numpy as np
import pytest

import fedsim
from fedsim.problems.models import Logistic
from fedsim.report import make_report
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


def run(strategy, stop, problem=(), **more):
    made = fedsim.Classification(model=Logistic(), **dict(problem))
    return fedsim.simulate(strategy, made, stop=stop, **{"clients": 10, "cohort": 2} | more)


def mixed(every, **problem):
    return {
        private: [
            run(
                FedAvg(fedsim.LocalSGD(steps=2, lr=0.01)), fedsim.Stop(rounds=3),
                {"private": private, "client_test": 0.2, **problem}, client_eval_every=every,
            )
        ]
        for private in ("none", "*bias")
    }  # fmt: skip


def test_groups_with_and_without_private_layers_are_compared_by_the_personal_measure():
    groups = mixed(1, client_validation=0.1)
    report = make_report(groups)
    for (_, row), (only,) in zip(report.frame.iterrows(), groups.values(), strict=True):
        assert row["final"] == pytest.approx(np.nanmean(only.clients["personal_accuracy"]))
    assert report.comparison.target.selection_column == "personal_val_accuracy"
    assert not any("examples differ" in line or "cannot be compared" in line for line in report.warnings)
    assert any("accuracy cannot be compared" in line for line in make_report(groups, metric="accuracy").warnings)


def test_a_report_says_when_the_examples_differ():
    groups = mixed(0)
    assert any("accuracy cannot be compared" in line for line in make_report(groups).warnings)
    assert any("examples differ" in line for line in make_report(groups, metric="personal_accuracy").warnings)


@pytest.mark.parametrize("seconds", [None, 0.5])
def test_equal_training_costs_the_same_or_gets_a_warning_that_names_eval_seconds(seconds):
    def buffered(cohort):
        strategy = FedBuff(fedsim.LocalSGD(lr=0.01, steps=5), buffer_size=2, concurrency=4)
        return [run(strategy, fedsim.Stop(updates=40), cohort=cohort, eval_every=1, eval_seconds=seconds)]

    groups = {"often": buffered(2), "rarely": buffered(10)}
    level = float(groups["often"][0].metrics["val_accuracy"].max()) / 3
    report = make_report(groups, target=level)
    often, rarely = report.frame["bytes"]
    assert (often == rarely) == (seconds is not None)
    assert any("the same small eval_seconds" in line for line in report.warnings) == (seconds is None)


@pytest.mark.parametrize("seconds", [None, 1])
def test_the_advised_eval_seconds_ends_the_warning(seconds):
    def warnings(period):
        groups = {}
        for cohort in (2, 10):
            strategy = FedBuff(fedsim.LocalSGD(lr=0.01, steps=5), buffer_size=2, concurrency=4)
            groups[str(cohort)] = [
                run(strategy, fedsim.Stop(updates=40), cohort=cohort, eval_every=1, eval_seconds=period)
            ]
        return " ".join(make_report(groups, target=0.3).warnings)

    (advised,) = re.findall(r"eval_seconds \(try (.*?)\)", warnings(seconds))
    assert "evaluations are rare" not in warnings(float(advised))


def test_the_training_loss_of_a_round_is_that_of_its_start_if_clients_make_one_full_step():
    problem = fedsim.Classification(model=Logistic())
    strategy = FedAvg(fedsim.LocalSGD(steps=1, batch_size=None))
    losses = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=4, cohort=4).metrics["train_loss"]
    expected = np.mean([problem.example_losses(problem.initial(), client).mean() for client in range(4)])
    assert np.isnan(losses[0])
    assert losses[1] == pytest.approx(expected, rel=1e-5)


def test_a_private_run_has_no_training_loss():
    private = run(FedAvg(weighting="uniform"), fedsim.Stop(rounds=1), privacy=fedsim.GaussianNoise())
    assert "train_loss" not in private.metrics
