"""Fast evaluations give the metrics of the module itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support.pretrained import reviews, save_inputs
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.evaluating.evaluator import CACHED_BYTES
from fedsim.problems.huggingface import HuggingFace
from fedsim.problems.models import Cnn, LeNet
from fedsim.problems.supervised_state.held_objects import evaluator_of


def batches_of(problem: fedsim.Classification) -> Any:
    evaluator = evaluator_of(problem)
    return evaluator.test.batches(evaluator.batching)


def images(model: Any, side: int = 28) -> fedsim.Classification:
    x = torch.randn(170, 1, side, side, generator=torch.Generator().manual_seed(0))
    y = x.flatten(1)[:, :3].argmax(1)
    problem = fedsim.Classification(fedsim.Dataset(x[:20], y[:20], x[20:], y[20:], 3), model, Iid())
    problem.prepare(2, Randomness(0))
    return problem


def strided() -> nn.Module:
    layers = nn.Conv2d(1, 3, 3, 2), nn.Tanh(), nn.Dropout(), nn.Conv2d(3, 5, 3), nn.MaxPool2d(2), nn.ReLU()
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(125, 3))


@pytest.mark.parametrize(("model", "kernel"), [(Cnn(), "auto"), (LeNet(), "torch"), (strided, "auto")])
def test_manual_layers_evaluate_like_the_module(model: Any, kernel: str, monkeypatch: pytest.MonkeyPatch) -> None:
    problem = images(model)
    problem._evaluate_with(InlinePool(kernel=kernel)._assistance())
    x = 3 * problem.initial()
    with torch.no_grad():
        outputs = problem.module_at(x)(problem.test_x)
    monkeypatch.delattr(nn.Conv2d, "_conv_forward")
    metrics = problem.evaluate(x)
    assert metrics["loss"] == pytest.approx(functional.cross_entropy(outputs, problem.test_y).item(), rel=1e-5)
    assert metrics["accuracy"] == (outputs.argmax(1) == problem.test_y).double().mean().item()


def test_batches_with_large_tensors_are_divided() -> None:
    module = nn.Sequential(nn.Conv2d(1, 32, 1), nn.BatchNorm2d(32), nn.AvgPool2d(28), nn.Flatten(), nn.Linear(32, 3))
    problem = images(module)
    sizes = [len(targets) for _, targets in batches_of(problem)]
    assert max(sizes) * 32 * 28 * 28 * 4 <= CACHED_BYTES < sum(sizes) * 32 * 28 * 28 * 4
    with torch.no_grad():
        loss = functional.cross_entropy(module.eval()(problem.test_x), problem.test_y)
    assert problem.evaluate(problem.initial())["loss"] == pytest.approx(loss.item(), rel=1e-5)


def test_texts_are_sorted_unless_a_metric_could_notice(tmp_path: Path) -> None:
    texts = [{"text": " ".join([text] * (1 + n % 4)), "label": n % 3 % 2} for n, text in enumerate(reviews(100).text)]
    folder, seen = save_inputs(tmp_path), []
    results, tokens = [], []

    def order(_: torch.Tensor, targets: torch.Tensor) -> float:
        seen.append(targets.tolist())
        return 0.0

    for metrics in (["accuracy", "auc"], ["accuracy", "auc", order]):
        data = fedsim.Dataset.from_examples(texts[:10], texts)
        problem = fedsim.Classification(data, HuggingFace(str(folder / "bert")), Iid(), metrics=metrics, validation=0)
        problem.prepare(2, Randomness(0))
        results.append(problem.evaluate(problem.initial()))
        tokens.append(sum(each["input_ids"].numel() for each, _ in batches_of(problem)))
    assert tokens[0] < tokens[1]
    assert results[0] == pytest.approx({name: results[1][name] for name in results[0]}, rel=1e-5, abs=1e-3)
    assert seen[-1] == [each["label"] for each in texts]
