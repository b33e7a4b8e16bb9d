"""A user's ``step(model, batch)`` computes what it does in a plain loop, with every way to run it."""

import inspect

import numpy as np
import pytest
import torch
from sklearn import metrics as sk
from support import own_step
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop, warnings_in
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, default_collate

import fedsim
from fedsim import ConfigError, Dataset, StepProblem
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import extra_choices
from fedsim.configuration.compose import compose_run
from fedsim.data.partitions import Dirichlet, Natural
from fedsim.pool.ray import RayPool
from fedsim.problems.evaluating.step_metrics import NamedMetric
from fedsim.problems.supervised import Supervised
from fedsim.runs import main_metric

X = torch.randn(TRAIN + 150, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PAIRS = list(zip(X, Y, strict=True))
VAE = (
    "problem=step", "problem.step={_target_: support.own_step.step}", "model=own_vae", "data=own_items",
    "partition=iid", "local.lr=0.02",
)  # fmt: skip


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


@pytest.fixture
def own_choices():
    with extra_choices({("model", "own_vae"): "support.own_step.Vae", ("data", "own_items"): "support.own_step.data"}):
        yield


def problem_of(items, model, step, collate=None, **settings):
    data = Dataset.from_items(items[:TRAIN], items[TRAIN:], clients=PARTS, collate=collate)
    return StepProblem(data, model, Natural(), step, validation=0, **settings)


def classify(model, batch):
    logits, labels = model(batch[0]), batch[1]
    hits = (logits.argmax(1) == labels).float().mean()
    return {"loss": functional.cross_entropy(logits, labels), "hits": hits, "outputs": logits, "targets": labels}


def test_two_views_through_a_frozen_layer_and_batch_norm_equal_their_loop(caplog):
    def contrast(model, views):
        return functional.cross_entropy(model(views[0]) @ model(views[1]).T, torch.arange(len(views[0])))

    items = [tuple(torch.randn(2, 6)) for _ in range(50)]
    start = nn.Sequential(nn.Linear(6, 5).requires_grad_(False), nn.BatchNorm1d(5), nn.Linear(5, 3))
    run, model = by_fedsim(problem_of(items, start, contrast)), by_loop(start, items, contrast)
    assert_same_weights(run, model)
    assert run.metrics["loss"].iloc[-1] == pytest.approx(
        float(contrast(model, default_collate(items[TRAIN:]))), abs=1e-5
    )
    assert not warnings_in(caplog)


@pytest.mark.parametrize(("shape", "micro_batch"), [((-1,), None), ((-1, 1), 4)])
def test_losses_and_numbers_per_example_are_averaged(shape, micro_batch):
    def step(model, batch):
        losses = functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
        return {"loss": losses.view(shape), "positive": batch[1].view(shape)}

    start = nn.Linear(6, 2)
    run = by_fedsim(problem_of(PAIRS, start, step, micro_batch=micro_batch))
    model = by_loop(start, PAIRS, lambda *both: classify(*both)["loss"])
    assert_same_weights(run, model)
    loss = float(functional.cross_entropy(model(X[TRAIN:]), Y[TRAIN:]))
    row = run.metrics[["loss", "loss_total", "positive"]].iloc[-1]
    assert row.tolist() == pytest.approx([loss, loss, Y[TRAIN:].numpy().mean()], abs=1e-6)


@pytest.mark.parametrize(("outputs", "columns"), [(1, 0), (2, slice(2))])
def test_regression_metrics_are_those_of_sklearn(outputs, columns):
    def step(model, batch):
        out, y = model(batch[0]), batch[0][:, columns]
        return {"loss": functional.mse_loss(out.view_as(y), y), "outputs": out, "targets": y}

    model, names = nn.Linear(6, outputs), ["mse", "mean_absolute_error", "r2"]
    run = by_fedsim(problem_of(PAIRS, model, step, metrics=names))
    model.load_state_dict(run.model)
    pair = X[TRAIN:, columns], model(X[TRAIN:]).detach()
    expected = sk.mean_squared_error(*pair), sk.mean_absolute_error(*pair), sk.r2_score(*pair)
    assert run.metrics[names].iloc[-1].tolist() == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.int32])
def test_converted_labels_get_their_dtype_back(dtype):
    seen = set()

    def step(model, batch):
        seen.add(batch[1].dtype)
        return functional.cross_entropy(model(batch[0]), batch[1].long())

    by_fedsim(StepProblem(Dataset.from_arrays(X, Y.to(dtype)), nn.Linear(6, 2), step=step))
    assert seen == {dtype}


@pytest.mark.parametrize("keys", [(0, 1, 2), ("left", "right", "labels")])
def test_several_converted_inputs_keep_their_order_or_names(keys):
    def step(model, batch):
        left, right, labels = (batch[key] for key in keys)
        return functional.cross_entropy(model(left - right), labels)

    items, start = [(x[:3], x[3:], y) for x, y in PAIRS[:40]], nn.Linear(3, 2)
    if "labels" in keys:
        items = [dict(zip(keys, each, strict=True)) for each in items]
    data = Dataset.from_examples(items[:TRAIN], items[TRAIN:], clients=PARTS)
    assert_same_weights(by_fedsim(StepProblem(data, start, Natural(), step, validation=0)), by_loop(start, items, step))


def test_a_batch_may_have_more_rows_than_items():
    def patches(items):
        return [torch.cat(each) for each in zip(*items, strict=True)]

    items = [(torch.randn(1 + at % 3, 2, 4, 5), torch.randint(3, (1 + at % 3, 4, 5))) for at in range(100)]
    start = nn.Conv2d(2, 3, 1)
    run = by_fedsim(problem_of(items, start, classify, patches, metrics=["dice", "accuracy"]))
    model = by_loop(start, items, lambda *both: classify(*both)["loss"], patches)
    assert_same_weights(run, model)
    x, y = patches(items[TRAIN:])
    pair = y.flatten(), model(x).argmax(1).flatten()
    expected = [sk.f1_score(*pair, average="macro"), sk.accuracy_score(*pair)]
    assert run.metrics[["dice", "accuracy"]].iloc[-1].tolist() == pytest.approx(expected)


@pytest.mark.parametrize("is_converted", [False, True])
def test_numbers_are_means_over_examples_and_metrics_get_all_outputs(is_converted):
    def step(model, batch):
        out, y = model(batch[0]), batch[1]
        return {
            "loss": functional.binary_cross_entropy(out, y),
            "top": batch[0].max(1)[0].mean(),
            "outputs": out,
            "targets": y,
        }

    items, start = list(zip(X, Y[:, None].float(), strict=True)), nn.Sequential(nn.Linear(6, 1), nn.Sigmoid())
    data = (Dataset.from_torch if is_converted else Dataset.from_items)(items[:TRAIN], items[TRAIN:], clients=PARTS)
    run = by_fedsim(StepProblem(data, start, Natural(), step, ["auc", "accuracy", sk.roc_auc_score], validation=0))
    whole = step(by_loop(start, items, lambda *both: step(*both)["loss"]), default_collate(items[TRAIN:]))
    auc, accuracy = sk.roc_auc_score(Y[TRAIN:], whole["outputs"]), sk.accuracy_score(Y[TRAIN:], whole["outputs"] > 0.5)
    row = run.metrics[["loss", "top", "auc", "roc_auc_score", "accuracy"]].iloc[-1]
    assert row.tolist() == pytest.approx([float(whole["loss"]), float(whole["top"]), auc, auc, accuracy], abs=1e-5)


@pytest.mark.parametrize("shown", [lambda out: out.softmax(1), lambda out: out.softmax(1)[:, 1].detach(), torch.diff])
def test_named_metrics_tell_probabilities_from_small_logits(shown):
    def step(model, batch):
        return classify(model, batch) | {"outputs": shown(model(batch[0]))}

    model, names = nn.Linear(6, 2), ["accuracy", "brier_score"]
    model.load_state_dict({"weight": torch.zeros(2, 6), "bias": torch.tensor([0.1, 0.3])})
    row = by_fedsim(problem_of(PAIRS, model, step, metrics=names)).metrics.iloc[-1]
    yes = by_loop(model, PAIRS, lambda *both: classify(*both)["loss"])(X[TRAIN:]).softmax(1)[:, 1]
    expected = sk.accuracy_score(Y[TRAIN:], yes > 0.5), sk.brier_score_loss(Y[TRAIN:], yes)
    assert row[names].tolist() == pytest.approx(expected, abs=1e-6)


def test_probabilities_may_be_exactly_zero_and_one():
    def step(model, batch):
        return classify(model, batch) | {"outputs": batch[0][:, 1].gt(0).float()}

    run = by_fedsim(problem_of(PAIRS, nn.Linear(6, 2), step, metrics="brier_score"))
    expected = sk.brier_score_loss(Y[TRAIN:], X[TRAIN:, 1].gt(0).float())
    assert run.metrics["brier_score"].iloc[-1] == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(
    ("shape", "axis"), [((3, 5), 1), ((5, 3), -1), ((3, 3), -1), ((3, 3, 3), 1), ((4, 5, 3), -1)], ids=str
)
def test_the_class_axis_follows_from_the_shapes_and_in_doubt_is_last_only_for_sequences(shape, axis):
    outputs = torch.randn(20, *shape)
    assert NamedMetric("accuracy")(outputs, outputs.argmax(axis)) == 1


def test_the_defaults_are_those_of_other_problems():
    ours, theirs = (inspect.signature(each).parameters for each in (StepProblem, Supervised))
    assert [name for name in ours if name in theirs and ours[name].default != theirs[name].default] == []


@pytest.mark.parametrize("ignored", [-100, 255])
def test_targets_without_an_output_are_left_out(ignored, caplog):
    def step(model, batch):
        return classify(model, batch) | {"targets": batch[1].masked_fill(batch[0][:, 1] > 0, ignored)}

    model, kept = nn.Linear(6, 2), X[TRAIN:, 1] <= 0
    run = by_fedsim(problem_of(PAIRS, model, step, metrics="accuracy"))
    model.load_state_dict(run.model)
    assert run.metrics["accuracy"].iloc[-1] == sk.accuracy_score(Y[TRAIN:][kept], model(X[TRAIN:][kept]).argmax(1))
    assert len(warnings_in(caplog)) == (ignored == 255)


def test_one_hot_targets_and_a_matrix_among_the_numbers_get_warnings(caplog):
    def step(model, batch):
        return classify(model, batch) | {"targets": functional.one_hot(batch[1], 2), "logits": model(batch[0])}

    by_fedsim(problem_of(PAIRS, nn.Linear(6, 2), step, metrics="accuracy"))
    matrix, one_hot = warnings_in(caplog)
    assert "'logits' is a matrix" in matrix
    assert "targets.argmax(1)" in one_hot


def test_items_are_not_converted():
    def step(model, batch):
        assert (batch["image"].dtype, batch["image"].shape[1:]) == (torch.uint8, (5, 2, 3))
        assert (batch["weight"].dtype, batch["label"][0]) == (torch.float64, "cat")
        return model(batch["image"].float()).square().mean()

    items = [{"image": np.ones((5, 2, 3), np.uint8), "weight": 0.5, "label": "cat"}] * 40
    assert by_fedsim(StepProblem(items, nn.Linear(3, 1), step=step)).metrics["loss"].is_monotonic_decreasing


def test_bags_of_different_sizes_are_evaluated_one_by_one_as_they_are_trained():
    def step(model, bag):
        return model(bag[0]).max().square()

    bags, model = [torch.randn(2 + at % 5, 6) for at in range(40)], nn.Linear(6, 1)
    run = by_fedsim(problem_of(bags, model, step), batch_size=1)
    model.load_state_dict(run.model)
    assert run.metrics["loss"].iloc[-1] == pytest.approx(np.mean([step(model, [each]).item() for each in bags[TRAIN:]]))


def test_labels_beside_the_items_serve_the_partition():
    data = Dataset.from_items(TensorDataset(X, Y), PAIRS[:9], labels=Y)
    run = by_fedsim(StepProblem(data, nn.Linear(6, 2), Dirichlet(), classify))
    expected = by_fedsim(fedsim.Classification((PAIRS, PAIRS[:9]), nn.Linear(6, 2), Dirichlet()))
    assert run.clients[["class_0", "class_1"]].equals(expected.clients[["class_0", "class_1"]])
    with pytest.raises(ConfigError, match="labels="):
        by_fedsim(StepProblem(PAIRS, nn.Linear(6, 2), Dirichlet(), classify))


def test_the_targets_of_a_batch_of_items_are_their_labels():
    rows = torch.arange(20).flip(0)
    assert Dataset.from_items(PAIRS, PAIRS[:9], labels=Y).train_x.read(rows, 0)[1].tolist() == Y[rows].tolist()


def test_the_target_follows_the_loss_unless_metrics_names_a_number():
    problem = StepProblem(PAIRS, nn.Linear(6, 2), step=classify)
    metrics = by_fedsim(problem).metrics
    assert problem.target_metric == ("val_loss", "below")
    assert metrics[main_metric(metrics)].tolist() == metrics["loss"].tolist()
    problem = StepProblem(
        PAIRS, nn.Linear(6, 2), step=classify, metrics=["hits", "accuracy"], better={"hits": "larger"}
    )
    metrics = by_fedsim(problem).metrics
    assert problem.target_metric == ("val_hits", "above")
    np.testing.assert_allclose(metrics["val_hits"], metrics["val_accuracy"], atol=1e-6)


def test_a_private_head_gives_the_results_of_classification():
    model, settings = (
        nn.Sequential(nn.Linear(6, 4), nn.GELU(), nn.Linear(4, 2)),
        {"private": "head", "client_test": 0.3},
    )
    data = Dataset.from_torch(PAIRS[:TRAIN], PAIRS[TRAIN:], clients=PARTS)
    expected = by_fedsim(fedsim.Classification(data, model, Natural(), validation=0, **settings))
    run = by_fedsim(problem_of(PAIRS, model, classify, metrics="accuracy", **settings))
    columns = ["personal_loss", "personal_accuracy"]
    np.testing.assert_allclose(run.metrics[columns], expected.metrics[columns], atol=1e-6)


OUTER = nn.Linear(6, 2)


@pytest.mark.parametrize(
    ("step", "settings", "message"),
    [
        (None, {}, "must be a function of model and batch"),
        (lambda model, batch: model(batch), {}, "fails for a batch of 4"),
        (lambda model, batch: 1.0, {}, "must return the loss as a tensor"),
        (lambda model, batch: classify(OUTER, batch), {}, "no gradient for the model"),
        (lambda *both: classify(*both) | {"note": "text"}, {}, "'note' is a str, must be a number"),
        (lambda *both: classify(*both) | {"train_loss": 1}, {}, "name of another column"),
        (lambda model, batch: model(batch[0])[:, :1] - batch[1], {}, r"its loss is \[4, 4\]"),
        (lambda *both: classify(*both)["loss"], {"metrics": "auc"}, "needs the tensors 'outputs' and 'targets'"),
        (
            lambda *both: classify(*both)["loss"],
            {"private": "head", "client_test": 0.2},
            "needs its outputs or its head",
        ),
        (classify, {"metrics": "hit"}, "hits"),
        (classify, {"metrics": {"hits": "auc"}}, "rename one"),
        (classify, {"better": {"misses": "smaller"}}, "not one of the metrics"),
        (classify, {"targets": "numbers"}, "has no effect"),
    ],
)
def test_mistakes_are_rejected_before_the_run(step, settings, message):
    with pytest.raises(ConfigError, match=message):
        by_fedsim(problem_of(PAIRS, nn.Linear(6, 2), step, **settings))


def test_what_needs_inputs_and_labels_says_so():
    with pytest.raises(ConfigError, match=r"take fedsim\.StepProblem"):
        by_fedsim(fedsim.Regression(Dataset.from_items(PAIRS)))
    with pytest.raises(ConfigError, match="give its dataset"):
        StepProblem(DataLoader(PAIRS), step=classify)
    with pytest.raises(ConfigError, match=r"load run\.model into your module"):
        by_fedsim(problem_of(PAIRS, nn.Linear(6, 2), classify)).predict(X)


def test_a_training_step_that_is_not_called_gets_a_warning(caplog):
    class Lit(nn.Linear):
        training_step = classify

    by_fedsim(problem_of(PAIRS, Lit(6, 2), Lit.training_step))
    assert not warnings_in(caplog)
    by_fedsim(fedsim.Classification(PAIRS, Lit(6, 2)))
    assert "Lit.training_step is not called" in warnings_in(caplog)[0]


@pytest.mark.parametrize("name", ["fedavg", "fedau", "dfedsam_mgs", "fedadmm", "afa_cd", "fedcompass", "scaffold_m"])
def test_the_main_methods_train_by_a_step_as_by_a_loss(name, tmp_path):
    def model_of(*settings):
        common = [f"strategy={name}", "data=digits", "model=logistic", "clients=4", "rounds=2", "local.lr=0.01"]
        return Assembly(*compose_run([*common, *settings, f"out={tmp_path}/{len(settings)}"], tmp_path)).run().model

    assert difference(model_of(), model_of("problem=step", f"problem.step={{_target_: {__name__}.classify}}")) < 1e-5


def vae_run(**more):
    return by_fedsim(StepProblem(own_step.data(), own_step.Vae, step=own_step.step), batch_size=16, rounds=3, **more)


def test_a_resumed_run_ends_with_the_same_bits(tmp_path):
    def stop(sim):
        if sim.round == 2:
            raise ZeroDivisionError

    stored = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(seconds=None, events=2)}
    with pytest.raises(ZeroDivisionError):
        vae_run(observer=stop, **stored)
    resumed, whole = vae_run(resume=True, **stored), vae_run()
    assert difference(resumed.model, whole.model) == 0
    assert resumed.metrics["kl"].tolist() == whole.metrics["kl"].tolist()


def test_workers_give_the_same_bits(cluster, no_task_is_short):
    there, here = vae_run(pool=RayPool(workers=2)), vae_run()
    assert difference(there.model, here.model) == 0
    assert there.metrics["error"].tolist() == here.metrics["error"].tolist()


def test_a_deployment_equals_its_simulation(tmp_path, own_choices):
    grid = grid_of(tmp_path, *VAE)
    assert difference(deployed(grid).model, simulated(grid, (1, 1, 1)).model) < 1e-6


def test_nodes_with_their_own_items_report_the_numbers_of_the_step(tmp_path, own_choices):
    run = deployed(grid_of(tmp_path, *VAE, "problem.client_test=0.2", loader="support.own_step:data"))
    with pytest.raises(ConfigError, match="--loader"):
        deployed(grid_of(tmp_path / "files", *VAE, node_data="items.npz"))
    assert run.metrics["personal_kl"].iloc[-1] == pytest.approx(run.metrics["kl"].iloc[-1])


def test_a_study_tunes_by_the_loss(tmp_path):
    settings = {"problem": "step", "problem.step": own_step.step, "model": own_step.Vae, "data": own_step.data()}
    settings |= {"partition": "iid", "clients": 3, "cohort": 3}
    study = {"settings": settings, "seeds": [0], "methods": {"FedAvg": {"grid": {"local.lr": [1e-5, 0.05]}}}}
    assert fedsim.compare(study | {"budget": {"rounds": 3}}, out=tmp_path / "study").chosen["FedAvg"] == {
        "local.lr": 0.05
    }
