"""Metrics for rare classes, balanced weights, calibration and standardised targets, against scikit-learn."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from sklearn import metrics as sk
from sklearn.calibration import calibration_curve
from sklearn.utils.class_weight import compute_sample_weight

import fedsim
from fedsim import plots
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.problems.scoring.metrics import METRICS
from fedsim.problems.uses.run_needs import use_encoding_of_server
from fedsim.strategies.fedavg import FedAvg

RNG = np.random.default_rng(0)
IS_RARE = np.arange(400) % 10 == 0
X = RNG.normal(0.5 * IS_RARE[:, None], 1, (400, 2))


def problem_of(labels=("well", "ill"), **settings):
    y = np.array(labels)[IS_RARE.astype(int)]
    return fedsim.Classification(fedsim.Dataset.from_arrays(X, y, X, y), Logistic(), Iid(), validation=0, **settings)


def run_of(problem, rounds=4, **options):
    return fedsim.simulate(FedAvg(), problem, clients=2, cohort=2, stop=fedsim.Stop(rounds=rounds), **options)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("outputs", "present"), [(1, 2), (2, 2), (4, 4), (4, 3)])
def test_metrics_equal_scikit_learn_with_ties_and_absent_classes(outputs: int, present: int) -> None:
    rng = np.random.default_rng(outputs + present)
    logits, y = torch.tensor(rng.integers(-1, 2, (60, outputs))).double(), rng.integers(0, present, 60)
    scores = (logits if outputs > 1 else torch.cat([0 * logits, logits], 1)).softmax(1).numpy()
    predicted, classes = scores.argmax(1), range(scores.shape[1])
    judged = [1] if outputs <= 2 else classes
    occurring = [each for each in judged if each in y]
    expected = {
        "balanced_accuracy": sk.balanced_accuracy_score(y, predicted),
        "sensitivity": sk.recall_score(y, predicted, labels=judged, average="macro", zero_division=np.nan),
        "recall": sk.recall_score(y, predicted, labels=occurring, average="macro"),
        "precision": sk.precision_score(y, predicted, labels=occurring, average="macro", zero_division=0),
        "specificity": np.mean([sk.recall_score(y != each, predicted != each) for each in judged]),
        "average_precision": np.mean([sk.average_precision_score(y == k, scores[:, k]) for k in judged if k in y]),
        "brier_score": sk.brier_score_loss(y, scores, labels=classes),
    }
    assert {name: METRICS[name](logits, torch.tensor(y)) for name in expected} == pytest.approx(expected)


def test_precision_counts_a_class_that_is_never_predicted_as_zero() -> None:
    precision, always_first = METRICS["precision"], torch.eye(3)[[0, 0, 0, 0]]
    assert precision(always_first, torch.tensor([0, 0, 0, 1])) == (3 / 4 + 0) / 2  # class 2 does not occur
    assert precision(always_first[:, :2], torch.tensor([0, 0, 0, 1])) == 0
    assert np.isnan(precision(-always_first[:, :2], torch.tensor([0, 0, 0, 0])))  # as the recall


def test_precision_of_labels_and_of_positions_equals_scikit_learn() -> None:
    logits, true = torch.randn(30, 5, 3, generator=torch.Generator().manual_seed(0)), IS_RARE[:150].reshape(50, 3)
    expected = sk.precision_score(true, logits.reshape(-1, 3)[:50] > 0, average="macro")
    assert METRICS["precision"](logits.reshape(-1, 3)[:50], torch.tensor(true)) == pytest.approx(expected)
    tags = (torch.arange(150).reshape(30, 5) % 3).masked_fill(torch.tensor(true).reshape(30, 5), -100)
    expected = sk.precision_score(tags[tags >= 0], logits.argmax(2)[tags >= 0], average="macro")
    assert METRICS["precision"](logits, tags) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("labels", "given", "positive"),
    [
        (("well", "ill"), None, "ill"),
        (("yes", "no"), None, "yes"),
        (("legit", "fraud"), None, "fraud"),
        ((1, -1), None, 1),
        (("yes", "no"), False, "no"),
        ((1, 0), 0, 0),
    ],
)
def test_the_positive_class(labels, given, positive) -> None:
    metrics = ["sensitivity", "average_precision", "recall", "precision"]
    run = run_of(problem_of(labels, metrics=metrics, positive=given), rounds=1)
    table, true = run.predict(X), np.array(labels)[IS_RARE.astype(int)] == positive
    found = run.summary["metrics"]
    assert found["sensitivity"] == pytest.approx(sk.recall_score(true, table["prediction"] == positive))
    assert found["recall"] == found["sensitivity"]
    precision = sk.precision_score(true, table["prediction"] == positive, zero_division=0)
    assert found["precision"] == pytest.approx(precision)
    assert found["average_precision"] == pytest.approx(
        sk.average_precision_score(true, table[f"probability_{positive}"])
    )
    assert f"positive class {positive}" in run.describe()


@pytest.mark.parametrize("loss", ["cross_entropy", "binary"])
def test_balanced_weights_find_the_class_that_was_never_predicted(loss: str) -> None:
    plain, balanced = (run_of(problem_of(loss=loss, class_weights=each)) for each in (None, "balanced"))
    assert "NEVER PREDICTS ill (share of the majority 0.9)" in plain.describe()
    assert "NEVER" not in balanced.describe()
    risk, weights = balanced.predict(X)["probability_ill"], compute_sample_weight("balanced", IS_RARE)
    assert balanced.summary["metrics"]["loss"] == pytest.approx(sk.log_loss(IS_RARE, risk, sample_weight=weights), 1e-5)
    observed, predicted = calibration_curve(IS_RARE, risk, n_bins=10)
    assert plots.calibration(balanced).lines[-1].get_xydata() == pytest.approx(np.c_[predicted, observed], abs=1e-6)


def test_a_node_takes_the_weights_of_the_server() -> None:
    server = problem_of(class_weights="balanced")
    server.prepare(2, Randomness(0))
    node = server.with_data(fedsim.Dataset.from_arrays(X[:2], [0, 1], X[:2], [0, 1]), Iid())
    use_encoding_of_server(node, type(server.encoding).from_json(server.encoding.to_json()))
    node.prepare(1, Randomness(0))
    assert node.encoding.class_weights == pytest.approx(0.5 / np.array([IS_RARE.mean(), 1 - IS_RARE.mean()]))


def test_standardised_targets_are_reported_in_their_unit(tmp_path) -> None:
    def prices(shift, **settings):
        y = 3e5 + shift + X @ [4e4, -1e4]
        data = fedsim.Dataset.from_arrays(X, y, X, y, targets="numbers")
        return fedsim.Regression(data, Logistic(), metrics=["mean_absolute_error", "r2"], **settings), y

    problem, y = prices(0, scale_targets=True)
    run = run_of(problem, rounds=1, out=tmp_path / "run")
    predicted, found = fedsim.load(run.path).predict(X)["prediction"], run.summary["metrics"]
    assert found["mean_absolute_error"] == pytest.approx(sk.mean_absolute_error(y, predicted), rel=1e-3)
    assert found["r2"] == pytest.approx(sk.r2_score(y, predicted), abs=1e-5)
    assert found["r2"] > 0.5
    problem, y = prices(2e4)  # a model keeps its unit in the next run
    later = run_of(problem, rounds=1, initial=run.path / "model.safetensors")
    assert later.metrics["mean_absolute_error"][0] == pytest.approx(sk.mean_absolute_error(y, predicted), rel=1e-3)


@pytest.mark.parametrize(
    "settings",
    [
        {"class_weights": "even"},
        {"class_weights": "balanced", "loss": "model"},
        {"scale_targets": True},
        {"positive": 7},
    ],
)
def test_wrong_settings_are_named(settings) -> None:
    with pytest.raises(ConfigError, match=f"{next(iter(settings))}="):
        problem_of(**settings).prepare(2, Randomness(0))


@pytest.mark.parametrize(("share", "warns"), [(0.38, False), (0.3, True)])
def test_class_weights_are_advised_only_for_imbalanced_data(share: float, warns: bool, caplog) -> None:
    x, y = np.zeros((400, 2)), (np.arange(400) < 400 * share).astype(int)
    run = run_of(fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), Logistic(), Iid()), rounds=20)
    assert run.summary["metrics"]["accuracy"] == pytest.approx(1 - share)
    assert ("class_weights" in caplog.text) == warns
