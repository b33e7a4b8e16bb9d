"""A module with more outputs than the data have labels trains output k with label k."""

from copy import deepcopy
from functools import partial

import pandas as pd
import pytest
import torch
from support import interrupted
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop
from torch import nn
from torch.nn.functional import cross_entropy

from fedsim import Classification, ConfigError, Dataset, StepProblem
from fedsim.data.partitions import Natural
from fedsim.problems.checks.further_outputs import numbered_as

X = torch.randn(TRAIN, 3, generator=torch.Generator().manual_seed(0))
CLASSES = X.argmax(1)
Y = torch.tensor([3, 5, 8])[CLASSES]
FRAME = pd.DataFrame(X.numpy(), columns=list("abc")).assign(label=Y.numpy(), site=[0] * 9 + [1] * 17)


def pairs(y=Y):
    return list(zip(X, y, strict=True))


def arrays(y=Y, **options):
    return Dataset.from_arrays(X, y, X, y, clients=PARTS, **options)


def classify(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def wide(kind=nn.Linear):
    torch.manual_seed(0)
    return kind(3, 10)


def problem_of(data, model=wide, kind=Classification, **settings):
    return kind(data, model, Natural(), validation=0, **settings)


class OnlyLoss(nn.Linear):
    def forward(self, x, labels):
        return {"loss": cross_entropy(super().forward(x), labels)}


DATA = {
    "arrays": arrays,
    "lazy": lambda: Dataset.from_examples(pairs(), pairs(), clients=PARTS),
    "table": lambda: Dataset.from_frame(FRAME, test=FRAME, client="site", scaling="none"),
}


@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize(
    "settings",
    [{}, {"loss": nn.CrossEntropyLoss()}, {"kind": StepProblem, "step": classify}, {"model": partial(wide, OnlyLoss)}],
)
def test_the_model_is_that_of_a_plain_loop(data, settings):
    assert_same_weights(by_fedsim(problem_of(DATA[data](), **settings)), by_loop(wide(), pairs(), classify))


@pytest.mark.parametrize("names", [None, ["cat", "dog", "eel"]])
def test_the_last_outputs_may_be_unused(names):
    run = by_fedsim(problem_of(arrays(CLASSES, label_names=names)))
    assert_same_weights(run, by_loop(wide(), pairs(CLASSES), classify))
    assert run.predict(X).columns[1] == f"probability_{names[0] if names else 0}"


@pytest.mark.parametrize("weights", ["balanced", list(range(1, 11))])
def test_the_run_is_that_with_a_stated_number_of_classes(weights):
    model = nn.Sequential(nn.BatchNorm1d(3), wide())
    settings = {"class_weights": weights, "metrics": ["auc", "macro_f1"]}
    expected = by_fedsim(problem_of(arrays(classes=10), deepcopy(model), **settings))
    run = by_fedsim(problem_of(arrays(), lambda: model, **settings))
    torch.testing.assert_close(run.model, expected.model, rtol=0, atol=0)
    assert run.metrics.auc.tolist() == expected.metrics.auc.tolist()


@pytest.mark.parametrize(
    "data",
    [
        lambda: arrays(Y + 2),
        lambda: arrays(Y - 4),
        lambda: arrays([f"class {each}" for each in Y.tolist()]),
        lambda: Dataset.from_frame(FRAME.assign(label=[f"c{each}" for each in Y.tolist()]), client="site"),
    ],
)
def test_labels_that_name_no_output_are_rejected(data):
    with pytest.raises(ConfigError, match=r"must make outputs \[4, 3\]"):
        by_fedsim(problem_of(data()))


@pytest.mark.parametrize("kind", [nn.Linear, OnlyLoss])
def test_a_module_with_an_output_for_each_class_keeps_the_numbers_without_gaps(kind):
    start, plain = kind(3, 3), nn.Linear(3, 3)
    plain.load_state_dict(start.state_dict())
    assert_same_weights(by_fedsim(problem_of(arrays(), start)), by_loop(plain, pairs(CLASSES), classify))


@pytest.mark.parametrize("data", DATA)
def test_resumes_predictions_and_further_runs_have_the_labels(data, tmp_path):
    def simulate(**more):
        return by_fedsim(problem_of(DATA[data]()), **more)

    run = interrupted(simulate, tmp_path / "run", lambda sim: sim.round == 1)
    assert_same_weights(run, expected := by_loop(wide(), pairs(), classify))
    inputs = {"arrays": X, "lazy": pairs(), "table": FRAME}[data]
    assert run.predict(inputs, module=wide).prediction.tolist() == expected(X).argmax(1).tolist()
    again = simulate(initial=tmp_path / "run" / "model.safetensors")
    assert again.metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]


def test_a_stored_run_keeps_its_numbers_without_gaps(tmp_path):
    def simulate(**more):
        is_first = not (tmp_path / "run" / "config.yaml").exists()
        with numbered_as(arrays().encoding if is_first else None):
            return by_fedsim(problem_of(arrays(), loss=nn.CrossEntropyLoss()), **more)

    run = interrupted(simulate, tmp_path / "run", lambda sim: sim.round == 1)
    assert_same_weights(run, by_loop(wide(), pairs(CLASSES), classify))
    again = simulate(initial=tmp_path / "run" / "model.safetensors")
    assert again.metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]
