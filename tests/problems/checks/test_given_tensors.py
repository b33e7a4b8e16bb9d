"""A user's loss, metrics and module get the tensors that they were written for."""

from functools import partial, wraps

import numpy as np
import pytest
import torch
from sklearn import metrics as sk
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop, warnings_in
from torch import nn
from torch.nn import functional

from fedsim import Classification, ConfigError, Dataset, Regression
from fedsim.configuration.choices import extra_choices
from fedsim.data.partitions import Dirichlet, Iid, Natural
from fedsim.pool.ray import RayPool

X = torch.randn(60, 6, generator=torch.Generator().manual_seed(0))
YES, CLASSES, NUMBERS = X[:, 0] > 0, X[:, :4].argmax(1), X.sum(1)
IMAGES = torch.randn(60, 3, 5, 6, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def problem_of(x, y, model, targets="classes", is_lazy=False, **settings):
    items = list(zip(x, y, strict=True))
    make = Dataset.from_examples if is_lazy else Dataset.from_torch
    data = make(items[:TRAIN], items[TRAIN:], clients=PARTS, targets=targets)
    return (Regression if targets == "numbers" else Classification)(data, model, Natural(), validation=0, **settings)


def final(model, x, problem, **more):
    """Return the last metrics of a run, and the outputs of its model for the test examples."""
    run = by_fedsim(problem, **more)
    model.load_state_dict(run.model)
    return run.metrics.iloc[-1], model(x[TRAIN:]).detach()


def with_sigmoid(outputs=1, *more):
    return nn.Sequential(nn.Linear(6, outputs), nn.Sigmoid(), *more)


def broadcast(outputs, labels):
    return (outputs - labels.view(-1, 1)).square().mean()


PROGRAMS = {
    "a column": (YES[:, None].float(), with_sigmoid, nn.BCELoss(), "classes"),
    "a column of losses": (YES[:, None].float(), with_sigmoid, nn.BCELoss(reduction="none"), "classes"),
    "flat": (YES.float(), lambda: with_sigmoid(1, nn.Flatten(0)), nn.BCELoss(), "classes"),
    "several labels": ((X[:, :3] > 0).float(), lambda: nn.Linear(6, 3), nn.BCEWithLogitsLoss(), "multilabel"),
    "as many one-hot classes as the trial has examples": (
        functional.one_hot(CLASSES).float(), lambda: nn.Linear(6, 4),
        lambda out, y: -(y * out.log_softmax(1)).sum(1), "classes",
    ),
    "a column of classes from 1": (
        CLASSES[:, None] + 1, lambda: nn.Linear(6, 4), lambda out, y: functional.cross_entropy(out, y[:, 0] - 1),
        "classes",
    ),
    "signs": (YES * 2.0 - 1, lambda: nn.Linear(6, 1), lambda out, y: (1 - out[:, 0] * y).relu(), "classes"),
    "broadcast": (NUMBERS, lambda: nn.Linear(6, 1), broadcast, "numbers"),
    "broadcast by torch": (
        NUMBERS, lambda: nn.Linear(6, 1), lambda out, y: functional.l1_loss(out, y.unsqueeze(1)), "numbers",
    ),
}  # fmt: skip


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_loss_and_a_metric_compute_what_they_do_in_a_plain_loop(name, is_lazy, caplog):
    y, make, loss, targets = PROGRAMS[name]
    start = make()
    run = by_fedsim(problem_of(X, y, start, targets, is_lazy, loss=loss, metrics={"error": loss}))
    model = by_loop(start, list(zip(X, y, strict=True)), lambda model, batch: loss(model(batch[0]), batch[1]))
    assert_same_weights(run, model)
    expected = float(loss(model(X[TRAIN:]), y[TRAIN:]).mean())
    assert run.metrics[["loss", "error"]].iloc[-1].tolist() == pytest.approx([expected] * 2, abs=1e-5)
    assert ["all pairs" in each for each in warnings_in(caplog)] == [True, True] * ("broadcast" in name)


@pytest.mark.parametrize("labels", [NUMBERS, NUMBERS[:, None]], ids=["flat", "column"])
@pytest.mark.parametrize(
    "loss",
    [
        nn.MSELoss(),
        lambda out, y: ((out[:, None] - out[None]) * (y[None] - y[:, None]).sign()).sigmoid().mean(),
        lambda out, y: ((out.view(-1, 1) - out) * (y - y.view(-1, 1)).sign()).sigmoid().mean(),
        lambda out, y: (((y[None] >= y[:, None]) * out.exp()).sum(1).log() - out).mean(),
    ],
    ids=["squared", "ranking", "ranking by views", "cox"],
)
def test_a_loss_for_flat_tensors_keeps_them(loss, labels, caplog):
    start = nn.Linear(6, 1)
    run = by_fedsim(problem_of(X, labels, start, "numbers", loss=loss))
    items = list(zip(X, NUMBERS, strict=True))
    assert_same_weights(run, by_loop(start, items, lambda model, batch: loss(model(batch[0])[:, 0], batch[1])))
    assert not warnings_in(caplog)


def test_a_run_names_the_form_and_says_if_the_other_one_has_another_value(tmp_path, capsys):
    problem = problem_of(X, YES * 2 - 1, nn.Linear(6, 1), loss=lambda out, y: (1 - out.flatten() * y).relu())
    by_fedsim(problem, out=tmp_path / "run")
    assert "gets outputs [n] and labels [n] of int64\n" in (tmp_path / "run/run.log").read_text()
    assert "another value for outputs [n, 1] and labels [n] of int64 with the values -1, 1" in capsys.readouterr().err


@pytest.mark.parametrize(
    "labels", [YES, YES[:, None].float(), np.where(YES, "yes", "no")], ids=["bool", "float", "text"]
)
def test_probabilities_have_the_right_metrics_with_a_partition_by_class(labels, caplog):
    model, data = with_sigmoid(), (X[:TRAIN], labels[:TRAIN], X[TRAIN:], labels[TRAIN:])
    row, out = final(model, X, Classification(data, model, Dirichlet(), loss=nn.BCELoss(), metrics=["accuracy", "auc"]))
    assert row["accuracy"] == pytest.approx(sk.accuracy_score(YES[TRAIN:], out > 0.5))
    assert row["auc"] == pytest.approx(sk.roc_auc_score(YES[TRAIN:], out))
    assert not warnings_in(caplog)


class Ending(nn.Linear):
    def __init__(self, last):
        super().__init__(6, 2)
        self.last = last

    def forward(self, x):
        return self.last(super().forward(x))


@pytest.mark.parametrize(
    ("last", "settings", "name"),
    [
        (lambda out: out.sigmoid()[:, :1].flatten(), {"loss": "binary"}, "sigmoid"),
        (lambda out: torch.stack([each.sigmoid() for each in out.T], 1), {}, "sigmoid"),
        (lambda out: out.softmax(1), {}, "softmax"),
        (lambda out: out.softmax(1).clamp(min=1e-6), {"class_weights": "balanced"}, "softmax"),
        (lambda out: out.softmax(1)[:, 1:], {"loss": "binary"}, "softmax"),
    ],
)
def test_a_loss_of_logits_rejects_probabilities(last, settings, name):
    with pytest.raises(ConfigError, match=f"Ending ends in a {name}, .* remove the {name}"):
        by_fedsim(problem_of(X, YES, Ending(last), **settings))


def test_a_softmax_is_also_rejected_if_only_training_has_it():
    class OnlyInTraining(Ending):
        def forward(self, x):
            return super().forward(x).softmax(1) if self.training else super().forward(x)

    with pytest.raises(ConfigError, match="ends in a softmax"):
        by_fedsim(problem_of(X, YES, OnlyInTraining(nn.Identity())))


def test_metrics_take_the_probabilities_of_a_softmax_as_they_are():
    def loss(outputs, targets):
        return nn.functional.nll_loss(outputs.log(), targets)

    module = Ending(nn.Softmax(1))
    row, out = final(module, X, problem_of(X, YES, module, loss=loss, metrics=["brier_score"]))
    assert row["brier_score"] == pytest.approx(sk.brier_score_loss(YES[TRAIN:], out[:, 1]))


@pytest.mark.parametrize("convert", [np.array, torch.tensor])
def test_class_weights_may_be_an_array(convert):
    assert problem_of(X, YES, nn.Linear(6, 2), class_weights=convert([1.0, 3.0])).class_weights == [1.0, 3.0]


@pytest.mark.parametrize(
    ("last", "loss"),
    [
        (lambda out: out.log_softmax(1), None),
        (lambda out: out.softmax(1).log(), None),
        (lambda out: out * out.sigmoid(), None),
        (lambda out: torch.cat([out[:, :1].sigmoid(), out[:, 1:]], 1), None),
        (lambda out: out.softmax(1), nn.CrossEntropyLoss()),
    ],
)
def test_other_last_operations_and_a_users_loss_train(last, loss):
    assert by_fedsim(problem_of(X, YES, Ending(last), loss=loss)).summary["updates"]


def test_metrics_of_masks_get_the_axes_that_each_expects():
    model, y = nn.Conv2d(3, 3, 1), IMAGES.argmax(1)
    metrics = {"first": lambda out, y: out.argmax(1) == y, "last": lambda out, y: out.argmax(-1) == y}
    row, out = final(model, IMAGES, problem_of(IMAGES, y, model, "sequence", metrics=metrics))
    assert row["first"] == row["last"] == pytest.approx(float((out.argmax(1) == y[TRAIN:]).double().mean()))


@pytest.mark.parametrize(("targets", "ignored"), [("sequence", 255), ("sequence", 0), ("classes", -1), ("classes", 1)])
def test_named_metrics_leave_out_what_the_loss_ignores(targets, ignored):
    x, model = (IMAGES, nn.Conv2d(3, 3, 1)) if targets == "sequence" else (X, nn.Linear(6, 3))
    y = x[:, :3].argmax(1).masked_fill(x[:, 0] > 1, ignored)
    settings = {"loss": nn.CrossEntropyLoss(ignore_index=ignored), "metrics": ["accuracy", "iou", "recall"]}
    row, out = final(model, x, problem_of(x, y, model, targets, **settings))
    pair = [each[y[TRAIN:] != ignored] for each in (y[TRAIN:], out.argmax(1))]
    assert row["accuracy"] == pytest.approx(sk.accuracy_score(*pair))
    assert row["iou"] == pytest.approx(sk.jaccard_score(*pair, average="macro"))
    assert row["recall"] == pytest.approx(sk.recall_score(*pair, labels=pair[0].unique(), average="macro"))


@pytest.mark.parametrize(
    ("y", "outputs", "settings", "options"),
    [
        (YES, 2, {}, {}),
        (YES, 2, {"positive": 0}, {"pos_label": 0}),
        (CLASSES, 4, {}, {"average": "macro"}),
        (X[:, :2] > 0, 2, {"targets": "multilabel"}, {"average": "macro"}),
    ],
)
def test_dice_and_iou_equal_those_of_scikit_learn(y, outputs, settings, options):
    model = nn.Linear(6, outputs)
    row, out = final(model, X, problem_of(X, y, model, metrics=["dice", "iou"], **settings))
    pair = y[TRAIN:].long(), out.argmax(1) if y.ndim == 1 else out > 0
    assert [row["dice"], row["iou"]] == pytest.approx(
        [sk.f1_score(*pair, **options), sk.jaccard_score(*pair, **options)]
    )


@pytest.mark.parametrize("scales", [False, True])
def test_functions_of_scikit_learn_get_the_labels_first(scales):
    metrics = {
        "r2": "r2", "mse": "mse", "rmse": "rmse", "plain": sk.r2_score, "bound": partial(sk.r2_score),
        "wrapped": wraps(sk.r2_score)(lambda out, y: sk.r2_score(y, out)), "squared": sk.mean_squared_error,
        "root": sk.root_mean_squared_error,
    }  # fmt: skip
    y = X[:, :2] * torch.tensor([1, 5])
    row = by_fedsim(problem_of(X, y, nn.Linear(6, 2), "numbers", metrics=metrics, scale_targets=scales)).metrics.iloc[
        -1
    ]
    theirs = row[["plain", "bound", "wrapped", "squared", "root"]].tolist()
    assert theirs == pytest.approx(row[["r2", "r2", "r2", "mse", "rmse"]].tolist(), rel=1e-5)


def test_scores_of_clusters_keep_their_order_and_outputs_are_not_turned_into_classes():
    model = nn.Linear(6, 4)
    row, out = final(model, X, problem_of(X, CLASSES, model, metrics=sk.silhouette_score))
    assert row["silhouette_score"] == pytest.approx(sk.silhouette_score(out, CLASSES[TRAIN:]), abs=1e-6)
    with pytest.raises(ConfigError, match="raw outputs"):
        by_fedsim(problem_of(X, CLASSES, model, metrics=sk.accuracy_score))


def test_evaluations_and_predictions_do_not_pad_after_training_on_single_examples():
    clips = [torch.randn(2, 3 + at % 7) + at % 2 for at in range(60)]
    model = nn.Sequential(nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(2, 1))
    run = by_fedsim(problem_of(clips, NUMBERS, model, "numbers", metrics=sk.r2_score), batch_size=1)
    model.load_state_dict(run.model)
    out = torch.cat([model(each[None])[0] for each in clips[TRAIN:]]).detach()
    assert run.metrics["r2_score"].iloc[-1] == pytest.approx(sk.r2_score(NUMBERS[TRAIN:], out), abs=1e-5)
    np.testing.assert_allclose(run.predict(clips[TRAIN:])["prediction"], out, atol=1e-5)


@pytest.mark.parametrize("test_scale", [1, 1.05])
def test_windows_that_fail_as_images_are_read_again_without_scaling(test_scale, capsys):
    x, model = torch.rand(60, 2, 12), nn.Sequential(nn.Conv1d(2, 1, 12), nn.Flatten())
    arrays = x, NUMBERS, x * test_scale, NUMBERS
    expected = by_fedsim(Regression(Dataset.from_arrays(*arrays, targets="numbers", scaling="none"), model))
    assert difference(by_fedsim(Regression(arrays, lambda: model)).model, expected.model) == 0
    assert 'read with scaling="none"' in capsys.readouterr().err


def test_a_data_set_that_cannot_be_scaled_is_read_once():
    x, reads = torch.rand(60, 2, 12), []

    class Windows(torch.utils.data.Dataset):
        def __len__(self):
            return len(x)

        def __getitem__(self, row):
            reads.append(row)
            return x[row], NUMBERS[row]

    data = Regression((Windows(), torch.utils.data.TensorDataset(1.05 * x, NUMBERS))).data
    assert torch.equal(data.train_x, x)
    assert np.bincount(reads).min() == 1  # the check for random transformations repeats a few


def test_a_run_from_the_model_of_such_windows_takes_their_encoding(tmp_path, caplog):
    arrays, model = (torch.rand(60, 2, 12), NUMBERS), nn.Sequential(nn.Conv1d(2, 1, 12), nn.Flatten())
    first = by_fedsim(Regression(arrays, model), out=tmp_path / "run")
    second = by_fedsim(Regression(arrays, model), initial=tmp_path / "run/model.safetensors")
    assert second.metrics["loss"].iloc[0] == first.metrics["loss"].iloc[-1]
    assert not warnings_in(caplog)


def test_a_form_must_work_for_the_labels_that_the_first_examples_lack():
    y, start = (torch.arange(60) % 9 > 4).float()[:, None], with_sigmoid()
    runs = [by_fedsim(problem_of(X, labels, start, loss=nn.BCELoss())) for labels in (y, y + 1)]
    assert difference(runs[0].model, runs[1].model) == 0


def test_a_refusal_names_the_conversions_and_the_step():
    data = Dataset.from_arrays(torch.rand(60, 2, 12), NUMBERS, targets="numbers")
    with pytest.raises(ConfigError, match=r'\[2, 12\] became \[1, 2, 12\].*standardised.*scaling="none".*StepProblem'):
        by_fedsim(Regression(data, nn.Conv1d(2, 1, 12)))
    with pytest.raises(ConfigError, match=r"problem.loss=.*StepProblem"):
        by_fedsim(Regression(data, loss=lambda out, y, third: out))


@pytest.mark.parametrize(("shape", "said"), [((6, 6), "was added"), ((6, 2, 3), "was moved"), ((3, 2, 6), None)])
@pytest.mark.parametrize("make", [Dataset.from_torch, Dataset.from_examples])
def test_a_run_with_an_own_module_says_which_axis_has_changed(make, shape, said, capsys):
    data = make([(torch.randint(256, shape, dtype=torch.uint8), at % 2) for at in range(20)])
    by_fedsim(Classification(data, partition=Iid()))
    assert "axis" not in capsys.readouterr().err
    by_fedsim(Classification(data, nn.Sequential(nn.Flatten(), nn.Linear(36, 2)), Iid()))
    assert [said in line for line in capsys.readouterr().err.splitlines() if "axis" in line] == [True] * bool(said)


def columns():
    return Dataset.from_arrays(X, NUMBERS[:, None], targets="numbers")


def flat_at_node(config):
    return Dataset.from_arrays(X, NUMBERS, targets="numbers")


def columns_at_node(config):
    return columns()


def of_columns(outputs, labels):
    return (outputs[:, :1] - labels).square().mean()


@pytest.fixture
def own_choice():
    with extra_choices({("data", "own_columns"): f"{__name__}.columns"}):
        yield


def test_nodes_take_the_form_of_the_server(tmp_path, own_choice):
    settings = "problem=regression", "partition=iid", "local.lr=0.01", "data=own_columns"
    settings += (f"problem.loss={{_target_: {__name__}.of_columns}}",)
    loaders = "columns_at_node", "flat_at_node"
    runs = [deployed(grid_of(tmp_path / each, *settings, loader=f"{__name__}:{each}")) for each in loaders]
    assert difference(runs[0].model, runs[1].model) == 0
    grid = grid_of(tmp_path, *settings)
    assert difference(deployed(grid).model, simulated(grid, (1, 1, 1)).model) < 1e-6


def test_workers_take_the_form_of_the_driver(cluster, no_task_is_short):
    start = with_sigmoid()
    problems = [problem_of(X, YES[:, None].float(), start, loss=nn.BCELoss()) for _ in range(2)]
    assert difference(by_fedsim(problems[0]).model, by_fedsim(problems[1], pool=RayPool(workers=2)).model) == 0


class Adapter:
    def __init__(self, func):
        self.func = func

    def __call__(self, outputs, labels):
        return self.func(labels, outputs)


def ordered_pairs(outputs, labels):
    return ((outputs.view(-1, 1) > outputs) == (labels.view(-1, 1) > labels)).float().mean()


def with_ranking(outputs, labels):
    signs = (labels.reshape(-1, 1) - labels).sign()
    return (outputs - labels).square().mean() + (1 - signs * (outputs.view(-1, 1) - outputs.detach())).relu().mean()


def flattened(outputs, labels):
    """Pairs outputs with labels on purpose, as the warning advises."""
    return broadcast(outputs.flatten(), labels.flatten())


def test_an_adapter_of_scikit_learn_gets_the_outputs_first():
    model = nn.Linear(6, 1)
    last, outputs = final(model, X, problem_of(X, NUMBERS, model, "numbers", metrics={"own": Adapter(sk.r2_score)}))
    assert last["own"] == pytest.approx(sk.r2_score(NUMBERS[TRAIN:], outputs), abs=1e-5)


@pytest.mark.parametrize("loss", [with_ranking, flattened])
def test_pairs_that_are_meant_stay_if_the_labels_are_a_column(loss, caplog):
    start, y = nn.Linear(6, 1), NUMBERS[:, None]
    run = by_fedsim(problem_of(X, y, start, "numbers", loss=loss, metrics=ordered_pairs, scale_targets=False))
    model = by_loop(start, list(zip(X, NUMBERS, strict=True)), lambda net, batch: loss(net(batch[0])[:, 0], batch[1]))
    assert_same_weights(run, model)
    expected = ordered_pairs(model(X[TRAIN:])[:, 0], NUMBERS[TRAIN:]).item()
    assert run.metrics["ordered_pairs"].iloc[-1] == pytest.approx(expected)
    assert "all pairs" not in caplog.text
