"""Predictions for every kind of loss, metrics of models in half precision, and weights of classes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, roc_auc_score
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim import Classification, LocalSGD, Regression, Stop
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Iid, Pathological
from fedsim.local_rules import Adversarial
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
TWO, THREE, LABELS = (X[:, 0] > 0).long(), X[:, :3].argmax(1), X[:, :3] > 0


def data(y: Tensor, targets: str = "classes") -> Dataset:
    classes = int(y.max()) + 1 if targets in ("classes", "sequence") else None
    return Dataset(X, y, X.clone(), y.clone(), classes, targets=targets)


def linear(outputs: int, *after: nn.Module) -> nn.Module:
    with torch_seeded(0):
        return nn.Sequential(nn.Linear(4, outputs), *after)


def trained(problem: fedsim.Problem, module: nn.Module, rule: LocalSGD | None = None) -> tuple[Any, Tensor]:
    """The last metrics of a short run, and the outputs of its saved model for ``X``."""
    strategy = FedAvg(rule or LocalSGD(lr=0.1, steps=10))
    run = fedsim.simulate(strategy, problem, stop=Stop(rounds=2), clients=2, cohort=2, eval_every=2)
    module.load_state_dict(run.model)
    return run.metrics.iloc[-1], module(X.to(next(module.parameters()).dtype)).detach()


def clamped(p: Tensor, y: Tensor) -> Tensor:
    return functional.binary_cross_entropy(p.clamp(1e-6, 1 - 1e-6), y.float())


SINGLE_OUTPUTS: dict[str, tuple[Callable[[Tensor, Tensor], Tensor], list[nn.Module], float]] = {
    "logits": (lambda o, y: functional.binary_cross_entropy_with_logits(o, y.float()), [], 0.0),
    "weighted logits": (
        lambda o, y: functional.binary_cross_entropy_with_logits(o, y.float(), pos_weight=torch.tensor(9.0)), [], 0.0
    ),
    "hinge": (lambda o, y: (1 - (2 * y.float() - 1) * o).relu().mean(), [], 0.0),
    "squared error of signs": (lambda o, y: (o - (2 * y.float() - 1)).square().mean(), [], 0.0),
    "probabilities": (lambda p, y: functional.binary_cross_entropy(p, y.float()), [nn.Sigmoid()], 0.5),
    "clamped probabilities": (clamped, [nn.Sigmoid()], 0.5),
    "dice": (lambda p, y: 1 - 2 * (p * y).sum() / (p.sum() + y.sum() + 1e-3), [nn.Sigmoid()], 0.5),
    "squared error": (lambda o, y: (o - y.float()).square().mean(), [], 0.5),
}  # fmt: skip


@pytest.mark.parametrize("case", SINGLE_OUTPUTS)
@pytest.mark.parametrize("targets", ["classes", "multilabel"])
def test_a_single_output_is_compared_with_the_threshold_of_the_loss(case: str, targets: str) -> None:
    loss, after, threshold = SINGLE_OUTPUTS[case]
    y = TWO if targets == "classes" else LABELS
    module = linear(y[0].numel(), *after)
    metrics = ["accuracy", "macro_f1", "auc"]
    last, outputs = trained(Classification(data(y, targets), module, Iid(), targets, loss, metrics), module)
    predicted = (outputs > threshold).reshape(y.shape)
    assert last.accuracy == pytest.approx(float((predicted == y).reshape(len(y), -1).all(1).double().mean()))
    assert last.macro_f1 == pytest.approx(f1_score(y, predicted, average="macro"))
    assert last.auc == pytest.approx(roc_auc_score(y, outputs.reshape(y.shape)))


def test_a_single_output_for_ordered_classes_is_rounded() -> None:
    y, module = torch.bucketize(X[:, 0].contiguous(), torch.tensor([-0.5, 0.5])), linear(1)
    last, outputs = trained(Classification(data(y), module, Iid(), loss=lambda o, y: (o - y).square()), module)
    assert last.accuracy == pytest.approx(float((outputs[:, 0].round().clamp(0, 2) == y).double().mean()))


@pytest.mark.parametrize("positions", [2, 3])
@pytest.mark.parametrize("axis", [1, 2])
def test_the_classes_of_sequences_are_along_the_axis_that_the_loss_takes(positions: int, axis: int) -> None:
    y = torch.stack([(THREE + each) % 3 for each in (0, 0, 1)[:positions]], 1)
    module = linear(3 * positions, nn.Unflatten(1, (3, positions) if axis == 1 else (positions, 3)))

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(outputs.movedim(axis, 1), targets)

    last, outputs = trained(Classification(data(y, "sequence"), module, Iid(), "sequence", loss), module)
    assert last.accuracy == pytest.approx(float((outputs.argmax(axis) == y).double().mean()))


def test_outputs_that_are_no_predictions_are_not_broadcast() -> None:
    problem = Regression(data(X[:, :2], "numbers"), linear(1), loss=lambda o, y: (o - y).square().mean())
    with pytest.raises(fedsim.FedsimError, match=r"outputs \[120, 1\] are no predictions of targets \[120, 2\]"):
        trained(problem, linear(1))


@pytest.mark.parametrize(("y", "targets"), [(TWO, "classes"), (LABELS, "multilabel")])
def test_robust_accuracy_without_a_change_is_the_accuracy(y: Tensor, targets: str) -> None:
    module = linear(y[0].numel())
    problem = Classification(data(y, targets), module, Iid(), targets, "binary", "accuracy")
    last, _ = trained(problem, module, Adversarial(lr=0.5, steps=10, radius=0.0, ascent_steps=1, test_steps=1))
    assert last.robust_accuracy == last.accuracy > 0.6


# ---- half precision ------------------------------------------------------------------------------


def mean_output(outputs: Tensor, targets: Tensor) -> float:
    return float(outputs.numpy().mean())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_metrics_of_classes_are_precise_in_half_precision(dtype: torch.dtype) -> None:
    module = linear(1).to(dtype)
    problem = Classification(data(TWO), module, Iid(), loss="binary", metrics=["auc", "perplexity", mean_output])
    last, outputs = trained(problem, module)
    exact = outputs[:, 0].double()
    loss = float(functional.binary_cross_entropy_with_logits(exact, TWO.double()))
    assert [last.loss, last.perplexity] == pytest.approx([loss, np.exp(loss)], rel=1e-6)
    assert [last.auc, last.mean_output] == pytest.approx([roc_auc_score(TWO, exact), float(exact.mean())], abs=1e-6)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_errors_of_numbers_neither_overflow_nor_have_rounded_targets(dtype: torch.dtype) -> None:
    y, module = 1000 + X[:, 0], linear(1).to(dtype)
    problem = Regression(data(y, "numbers"), module, client_test=0.5)
    problem.prepare(1, Randomness(0))
    errors = module(X.to(dtype))[:, 0].detach().double() - y
    metrics = problem.evaluate(problem.initial())
    assert metrics["loss"] == pytest.approx(float(errors.square().mean()), rel=1e-6)
    assert metrics["val_mean_absolute_error"] == pytest.approx(float(errors[problem.val_rows].abs().mean()), rel=1e-6)
    client = np.array([0])
    (of_client,) = problem.evaluate_clients(problem.initial(), client, "test")["mean_absolute_error"]
    assert of_client == pytest.approx(float(errors[problem.part_rows(client, "test")].abs().mean()), rel=1e-6)


def test_a_loss_with_weights_in_half_precision_is_evaluated() -> None:
    module, loss = linear(3).bfloat16(), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]).bfloat16())
    last, outputs = trained(Classification(data(THREE), module, Iid(), loss=loss), module)
    assert last.loss == float(loss(outputs, THREE))


# ---- weights of classes --------------------------------------------------------------------------

WEIGHTS = [1.0, 2.0, 6.0]


@pytest.mark.parametrize("loss", [None, "weighted_cross_entropy"])
def test_class_weights_scale_the_gradient_of_a_client_with_one_class(loss: str | None) -> None:
    plain = Classification(data(THREE), Logistic(), Pathological(1))
    weighted = Classification(data(THREE), Logistic(), Pathological(1), loss=loss, class_weights=WEIGHTS)
    for problem in (plain, weighted):
        problem.prepare(3, Randomness(0))
    for client in range(3):
        factor = WEIGHTS[int(plain.examples(client)[1][0])] / 3
        ours, theirs = (each.gradient(plain.initial(), client, None, 0) for each in (weighted, plain))
        torch.testing.assert_close(ours, factor * theirs)
    with pytest.raises(ConfigError, match=r"^loss=weighted_cross_entropy: needs class_weights"):
        Classification(loss="weighted_cross_entropy")
