"""Programs that run, but do not compute what they would in their own loop, get a message whose remedy works."""

from contextlib import nullcontext
from copy import deepcopy

import pandas as pd
import pytest
import torch
from support.deployed import difference
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop, warnings_in
from torch import nn
from torch.nn.functional import cross_entropy, normalize

from fedsim import Classification, ConfigError, Dataset, FedsimError, StepProblem
from fedsim.data.partitions import Natural
from fedsim.problems.checks import leak_trials
from fedsim.problems.gradients.flat_module import FlatModule

X = torch.randn(TRAIN, 3, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1) + 1
PAIRS = list(zip(X, Y, strict=True))


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def classify(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def problem_of(model, kind=Classification, classes=None, **settings):
    data = Dataset.from_torch(PAIRS, PAIRS, clients=PARTS, classes=classes)
    return kind(data, model, Natural(), validation=0, **settings)


def by_step(model, step, items=X):
    return by_fedsim(StepProblem(Dataset.from_items(items, items, clients=PARTS), model, Natural(), step, validation=0))


def test_a_loss_that_only_compares_labels_gets_no_warning(caplog):
    def attract(model, batch):
        return (model(batch[0]) @ model(batch[0]).T)[batch[1][:, None] == batch[1]].mean()

    assert by_fedsim(problem_of(nn.Linear(3, 8), StepProblem, step=attract)).manifest["label_names"] == [1, 2, 3]
    assert not warnings_in(caplog)


def test_all_readers_take_a_number_of_classes():
    frame = pd.DataFrame({"x": X[:, 0], "label": Y})
    for data in (
        Dataset.from_arrays(X, Y, X, Y, classes=4),
        Dataset.from_frame(frame, test=frame, classes=4),
        Dataset.from_clients([PAIRS], PAIRS, classes=4),
        Dataset.from_clients([PAIRS], PAIRS, classes=4, scaling="none"),
    ):
        assert data.train_y.equal(Y)


class Averaged(nn.Module):
    def __init__(self, is_frozen, is_equal=True):
        super().__init__()
        self.student = nn.Linear(3, 3)
        self.teacher = (deepcopy(self.student) if is_equal else nn.Linear(3, 3)).requires_grad_(not is_frozen)

    def forward(self, x):
        with torch.no_grad():
            if self.training:
                self.teacher.weight.lerp_(self.student.weight, 0.25)
                self.teacher.bias.data = self.teacher.bias.lerp(self.student.bias, 0.25)
            target = self.teacher(x.flip(1))
        return self.student(x) - target


def shrink(model, batch):
    return model(batch).square().mean()


def test_a_moving_average_in_a_buffer_is_named_with_a_remedy(caplog):
    def tracking(share, kind):
        def step(model, batch):
            if model.training:
                with torch.no_grad():
                    model.average.lerp_(model.weight, share)
            return model(batch).square().mean()

        start = nn.Linear(X.shape[1], 2)
        start.average = kind(start.weight.detach().clone())
        return start, step

    start, step = tracking(0.1, nn.Parameter)
    assert_same_weights(by_step(start, step), by_loop(start, X, step))
    for share in (0.0, 1.0):  # a constant anchor, and a cache
        by_step(*tracking(share, nn.Buffer))
    assert not warnings_in(caplog)
    with pytest.raises(ConfigError, match="the buffer average"):
        by_step(*tracking(0.1, nn.Buffer))


def test_a_frozen_moving_average_is_named_with_a_remedy(caplog, monkeypatch):
    start = Averaged(is_frozen=False)
    assert_same_weights(by_step(start, shrink), by_loop(start, X, shrink))
    limited = nn.Embedding(4, 3, max_norm=0.1).requires_grad_(False)
    by_step(nn.Sequential(limited, nn.Linear(3, 1)), shrink, Y)
    assert not warnings_in(caplog)
    with pytest.raises(ConfigError, match=r"frozen teacher\.weight.*leave requires_grad on"):
        by_step(Averaged(is_frozen=True), shrink)
    with pytest.raises(ConfigError, match=r"frozen teacher\.weight.*leave requires_grad on"):
        by_fedsim(problem_of(Averaged(is_frozen=True, is_equal=False)))
    monkeypatch.setattr(leak_trials, "COPIED_BYTES", 8)
    with pytest.raises(FedsimError, match=r"two results for one task.*leave requires_grad on"):
        by_step(Averaged(is_frozen=True), shrink)
    with pytest.raises(ConfigError, match="if it changes frozen weights, leave requires_grad on"):
        by_step(Averaged(is_frozen=True, is_equal=False), shrink)


@pytest.mark.parametrize("kept", ["batch", "constant", "weights"])
def test_a_cache_of_the_first_batch_is_rejected(kept):
    class Caching(nn.Linear):
        cache = None

        def forward(self, x):
            if self.cache is None:
                self.cache = x[0] if kept == "batch" else torch.ones(3)
                if kept == "weights":
                    self.bias.data = x.mean(0)
            return super().forward(x * self.cache) + torch.randn(3)

    with pytest.raises(ConfigError, match="first batch") if kept == "batch" else nullcontext():
        by_step(Caching(3, 3), shrink)


ASSIGNED = [
    ("loss", nn.MultiMarginLoss()), ("metrics", ["auc"]), ("class_weights", [1, 2, 3]), ("label_smoothing", 0.2),
    ("evaluate_train", True), ("class_weights", "balanced"), ("label_smoothing", 0), ("evaluate_train", False),
    ("micro_batch", 4), ("precision", "bfloat16"),
]  # fmt: skip


@pytest.mark.parametrize(("name", "value"), ASSIGNED)
def test_an_assigned_setting_has_its_effect_or_is_rejected(name, value):
    problem = problem_of(start := nn.Linear(3, 3))
    wanted = by_fedsim(problem_of(start, **{name: value}))
    setattr(problem, name, value)
    if (name, value) in ASSIGNED[:5]:
        with pytest.raises(ConfigError, match=rf"problem\.{name}: was assigned"):
            by_fedsim(problem)
    else:
        got = by_fedsim(problem)
        assert (difference(got.model, wanted.model), list(got.metrics)) == (0, list(wanted.metrics))


def test_a_subclass_must_pass_a_setting_to_the_constructor():
    class Own(Classification):
        def __init__(self, *given, **settings):
            super().__init__(*given, **settings)
            self.label_smoothing = 0.2

    with pytest.raises(ConfigError, match=r"problem\.label_smoothing: was assigned"):
        by_fedsim(problem_of(nn.Linear(3, 3), Own))


def test_an_assigned_share_of_client_tests_is_rejected():
    problem = problem_of(nn.Linear(3, 3))
    problem.client_test = 0.3
    with pytest.raises(ConfigError, match="make a new problem with client_test="):
        by_fedsim(problem)


@pytest.mark.parametrize("validation", [0, 0.2])
def test_an_assigned_setting_that_decides_the_validation_is_rejected(validation):
    problem = Classification(PAIRS * 3, nn.Linear(3, 3), client_test=0.2, validation=validation)
    problem.private = "bias"
    with pytest.raises(ConfigError, match="private: was assigned") if validation else nullcontext():
        by_fedsim(problem)


class Changing(nn.Module):
    """Gives its frozen layer the weights ``change(self, weight, x)`` in each forward pass."""

    def __init__(self, change):
        super().__init__()
        self.frozen, self.head = nn.Linear(3, 64).requires_grad_(False), nn.Linear(64, 4)
        self.change, self.is_new, self.calls = change, True, nn.Buffer(torch.tensor(0))

    def forward(self, x):
        self.frozen.weight.data = self.change(self, self.frozen.weight.data, x).detach()
        self.is_new = False
        self.calls += self.training
        return self.head(self.frozen(x))


ONCE = {
    "limit": lambda model, weight, x: weight.renorm(2, 0, 0.25),
    "mask": lambda model, weight, x: weight.mul_(weight > 0),
    "scale": lambda model, weight, x: weight * 0.5 if model.is_new else weight,
}

AGAIN = {
    "in each copy": lambda model, weight, x: weight.mul_(0.5) if model.is_new else weight,
    "decay": lambda model, weight, x: weight * 0.99999,
    "last batch": lambda model, weight, x: weight.copy_(x.mean(0)),
    "maximum": lambda model, weight, x: weight.maximum(x.max()),
    "minimum": lambda model, weight, x: weight.minimum(x.max() - 9),
    "periodic copy": lambda model, weight, x: weight if model.calls % 100 else model.head.weight[:3].T.clone(),
}


@pytest.mark.parametrize("change", ONCE)
def test_a_frozen_layer_that_changes_once_trains_without_a_warning(change, caplog):
    start = Changing(ONCE[change])
    settled = deepcopy(start)
    settled(X)
    expected = by_loop(settled, PAIRS, classify)
    assert_same_weights(by_fedsim(problem_of(start, classes=4)), expected)
    assert not [line for line in warnings_in(caplog) if line.startswith("model:")]


@pytest.mark.parametrize("change", [*AGAIN, "unit rows"])
def test_a_frozen_layer_is_named_if_it_changes_again_by_more_than_rounding(change):
    module = Changing(AGAIN.get(change, lambda model, weight, x: normalize(weight)))
    outcome = pytest.raises(ConfigError, match=r"frozen frozen\.weight") if change in AGAIN else nullcontext()
    with outcome, leak_trials.naming_leaks(module, FlatModule(module).batch(X[:4], Y[:4]), X):
        pass
