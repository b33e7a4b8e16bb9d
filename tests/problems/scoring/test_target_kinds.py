"""A kind of targets is two classes. Soft labels, which fedsim does not have, are added here from outside."""

from __future__ import annotations

import inspect
import pickle

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.cli.main import main
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Dirichlet, Iid
from fedsim.data.preprocessing.target_kinds import TARGET_KINDS, Cell, TargetKind, Values
from fedsim.problems.scoring.label_fit import LabelFit
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.scoring.output_kinds import OUTPUT_KINDS, OutputKind
from fedsim.problems.scoring.predictors import OutputForm
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(300, 3, generator=torch.Generator().manual_seed(0))
Y = (2 * X).softmax(1)


class SoftLabels(Values):
    description = "the probability of each class"

    def convert(self, where, raw):
        targets = torch.tensor(np.asarray(raw), dtype=torch.float64)
        if targets.ndim != 2 or not (targets.sum(1) - 1).abs().max() < 1e-4:
            raise fedsim.ConfigError(f"{where} must have probabilities that sum to 1")
        return targets

    def cells(self, count):
        return [Cell.NUMBER] * count

    def strata(self, targets):
        return targets.argmax(1)

    def columns(self, targets):
        return [(targets.argmax(1), True)]

    def describe(self, outputs, names):
        return f"probabilities of {outputs} classes"


def soft_entropy(outputs, targets):
    return -(targets * outputs.log_softmax(1)).sum(1)


def soft_accuracy(outputs, targets):
    return outputs.argmax(1) == targets.argmax(1)


class SoftOutputs(OutputKind):
    problem = "classification"
    losses = {"cross_entropy": Measure("cross_entropy", soft_entropy, ["soft"])}  # noqa: RUF012
    metrics = {"accuracy": Measure("accuracy", soft_accuracy, ["soft"])}  # noqa: RUF012
    settings = ()
    takes_model_loss = False
    problem_type = None

    def fit(self, problem, data, of_server):
        return LabelFit()

    def outputs(self, data, loss):
        return data.outputs

    def output_shape(self, targets, outputs):
        return (outputs,)

    def any_targets(self, inputs, outputs):
        return torch.full((len(inputs), outputs), 1 / outputs)

    def form_for(self, loss, outputs, targets, classes):
        return OutputForm()

    def as_logits(self, outputs, targets, form):
        return outputs.view_as(targets)

    def predict(self, logits, targets):
        return logits.argmax(1)

    def table(self, outputs, encoding, interface, mask):
        names = np.array(encoding.label_names or range(interface.outputs))
        table = pd.DataFrame(outputs.softmax(1).numpy(), columns=[f"probability_{name}" for name in names])
        return table.assign(prediction=names[outputs.argmax(1)])


@pytest.fixture
def soft(monkeypatch):
    monkeypatch.setitem(TARGET_KINDS, "soft", SoftLabels())
    monkeypatch.setitem(OUTPUT_KINDS, "soft", SoftOutputs())


class WithOwnLoss(nn.Linear):
    """Takes floats for several labels, as the models of transformers do."""

    def forward(self, x, labels=None):
        logits = super().forward(x)
        loss = None if labels is None else functional.binary_cross_entropy_with_logits(logits, labels)
        return {"logits": logits, "loss": loss}


def arrays():
    return X[:200], Y[:200], X[200:], Y[200:]


def lazy():
    examples = list(zip(X, Y, strict=True))
    return fedsim.Dataset.from_examples(examples[:200], examples[200:], targets="soft")


@pytest.mark.parametrize(
    ("data", "model", "loss"),
    [
        (arrays, lambda: nn.Sequential(nn.Dropout(0.01), nn.Linear(3, 3)), None),  # has manual layers for classes
        (arrays, lambda: WithOwnLoss(3, 3), None),
        (arrays, lambda: nn.Linear(3, 3), nn.CrossEntropyLoss(torch.tensor([1, 1, 1.0001]))),
        (lazy, lambda: nn.Linear(3, 3), None),
    ],
)
def test_soft_labels_have_the_right_loss_accuracy_and_probabilities(soft, data, model, loss):
    problem = fedsim.Classification(data(), model, Dirichlet(alpha=10), "soft", loss)
    local = fedsim.LocalSGD(lr=1.0, steps=10)
    run = fedsim.simulate(FedAvg(local=local), problem, stop=fedsim.Stop(rounds=4), clients=2, cohort=2)
    weight, bias = sorted(run.model.values(), key=lambda each: -each.ndim)
    logits = X[200:] @ weight.T + bias
    accuracy = (logits.argmax(1) == Y[200:].argmax(1)).double().mean().item()
    assert run.summary["metrics"]["accuracy"] == pytest.approx(accuracy)
    assert accuracy > 0.9
    assert run.summary["metrics"]["loss"] == pytest.approx(functional.cross_entropy(logits, Y[200:]).item(), rel=1e-3)
    assert problem.to_predictions(logits, Y[200:]).equal(logits.argmax(1))
    np.testing.assert_allclose(run.predict(X[200:]).filter(like="probability"), logits.softmax(1), atol=1e-6)


def test_a_saved_run_predicts_the_soft_labels_of_a_table(soft, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = ["cat", "dog", "fox"]
    rows = pd.DataFrame(torch.cat([X, Y], 1).numpy(), columns=["a", "b", "c", *names]).assign(site=np.arange(300) % 2)
    rows.to_csv("rows.csv", index=False)
    command = (
        "run data=table data.path=rows.csv data.label=[cat,dog,fox] data.client=site partition=natural clients=2 "
        "cohort=2 problem.targets=soft model=logistic rounds=5 local.steps=10 local.lr=1 out=run"
    )
    assert main(command.split()) == 0
    assert main(["predict", "run", "rows.csv", "--out", "predicted.csv"]) == 0
    predicted = pd.read_csv("predicted.csv")
    probabilities = predicted[[f"probability_{name}" for name in names]].to_numpy()
    np.testing.assert_allclose(probabilities.sum(1), 1, atol=1e-5)
    assert np.abs(probabilities - Y.numpy()).max() < 0.1
    assert (predicted.prediction == rows[names].idxmax(axis=1)).mean() > 0.95
    assert fedsim.load("run").summary["metrics"]["accuracy"] > 0.95
    assert (pd.read_parquet("run/sites.parquet").accuracy > 0.9).all()
    assert "probabilities of 3 classes" in (tmp_path / "run/run.log").read_text()


@pytest.mark.parametrize(
    "setting",
    [
        {"metrics": "auc"},
        {"loss": "squared"},
        {"positive": 1},
        {"scale_targets": True},
        {"label_smoothing": 0.1},
        {"class_weights": "balanced"},
        {"class_weights": [1, 2, 3]},
    ],
    ids=str,
)
def test_what_a_kind_does_not_state_is_rejected(soft, setting):
    with pytest.raises(fedsim.ConfigError, match=f"^{next(iter(setting))}="):
        fedsim.Classification(arrays(), targets="soft", **setting)


def test_attacks_on_labels_reject_a_kind_without_choices(soft):
    problem = fedsim.Classification(arrays(), targets="soft")
    problem.prepare(2, Randomness(0))
    with pytest.raises(fedsim.ConfigError, match="no examples with classes"):
        problem.change_examples(np.array([0]), lambda x, y, _: (x, y))


@pytest.mark.parametrize("interface", [TargetKind, OutputKind])
def test_no_case_has_a_default(interface):
    assert {name for name, _ in inspect.getmembers(interface) if name[0] != "_"} == interface.__abstractmethods__


def test_each_kind_has_both_classes_and_its_own_measures():
    assert TARGET_KINDS.keys() == OUTPUT_KINDS.keys()
    for name, kind in OUTPUT_KINDS.items():
        assert all(name in each.target_kinds for each in (*kind.losses.values(), *kind.metrics.values()))


def test_a_pickled_problem_still_reads_probabilities():
    """Workers evaluate with such a copy, whose metrics are no longer the objects in the table of metrics."""
    labels, model = (X[:, :2] > 0).numpy(), nn.Sequential(nn.Linear(3, 2), nn.Sigmoid())
    problem = fedsim.Classification((X, labels), model, Iid(), "multilabel", of_probabilities, "accuracy")
    problem.prepare(2, Randomness(0))
    exact = torch.tensor([1.0, 0, 0, 0, 1, 0, 0, 0])
    assert pickle.loads(pickle.dumps(problem)).evaluate(exact)["accuracy"] == 1


def of_probabilities(outputs, targets):
    return functional.binary_cross_entropy(outputs, targets.float())
