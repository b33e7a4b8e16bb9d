"""A step serves segmentation, detection and graphs. Small classes stand in for those of their libraries."""

from types import SimpleNamespace

import pytest
import torch
from sklearn import metrics as sk
from support.deployed import difference
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop, warnings_in
from torch import nn

import fedsim
from fedsim import ConfigError, Dataset, StepProblem
from fedsim.data.partitions import Natural
from fedsim.devices.device_classes import DeviceCompute
from fedsim.strategies.scaffold_m import ScaffoldMomentum

X = torch.randn(TRAIN + 150, 3, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def shrink(model, batch):
    return model(batch).square().mean()


def problem_of(model, step=shrink, items=X, collate=None, **settings):
    data = Dataset.from_items(items[:TRAIN], items[TRAIN:], clients=PARTS, collate=collate)
    return StepProblem(data, model, Natural(), step, validation=0, **settings)


@pytest.mark.parametrize(("size", "is_converted"), [(1, False), (75, False), (75, True)])
def test_evaluations_and_their_trials_have_the_chosen_batch_size(size, is_converted):
    def step(model, batch):
        assert model.training or len(batch[0]) <= size
        return {"loss": shrink(model, batch[0]), "size": len(batch[0])}

    pairs = list(zip(X, X[:, 0] > 0, strict=True))
    data = (Dataset.from_torch if is_converted else Dataset.from_items)(pairs[:TRAIN], pairs[TRAIN:])
    run = by_fedsim(StepProblem(data, nn.Linear(3, 1), step=step, eval_batch_size=size))
    assert set(run.metrics["size"]) == {size}


def test_items_that_cannot_be_collated_name_the_setting():
    with pytest.raises(ConfigError, match=r"cannot be collated .* problem\.eval_batch_size=1"):
        by_fedsim(problem_of(nn.Linear(3, 1), items=[*X[:TRAIN], X[:2], X[:5]]))


@pytest.mark.parametrize(("axes", "outputs", "form"), [(1, 1, torch.clone), (3, 1, torch.clone), (2, 3, list)])
def test_overlaps_of_scans_of_different_sizes_are_those_of_all_voxels(axes, outputs, form):
    def step(model, scans):
        logits = model(scans)
        return {"loss": logits.square().mean(), "outputs": form(logits), "targets": form((scans.abs() > 0.5).float())}

    scans = [torch.randn(1, *[side] * axes) for side in [2] * TRAIN + [5, 6, 9]]
    model = getattr(nn, f"Conv{axes}d")(1, outputs, 1, bias=False)
    run = by_fedsim(problem_of(model, step, scans, metrics=["dice", "iou"], eval_batch_size=1))
    model.load_state_dict(run.model)
    logits = torch.cat([model(each).flatten(1) for each in scans[TRAIN:]], 1)
    true = torch.cat([each.flatten().abs() > 0.5 for each in scans[TRAIN:]]).long()
    predicted, average = (logits[0] > 0, "binary") if outputs == 1 else (logits.argmax(0), "macro")
    expected = [score(true, predicted, average=average) for score in (sk.f1_score, sk.jaccard_score)]
    assert min(expected) > 0
    assert run.metrics[["dice", "iou"]].iloc[-1].tolist() == pytest.approx(expected)


@pytest.mark.parametrize("form", [list, tuple, torch.clone])
def test_a_metric_gets_the_joined_lists(form, caplog):
    def step(model, batch):
        return {"loss": shrink(model, batch), "outputs": [{"found": x[x > 0]} for x in batch], "targets": form(batch)}

    def score(outputs, targets):
        return [float(each["found"].sum() * x[0]) for each, x in zip(outputs, targets, strict=True)]

    run = by_fedsim(problem_of(nn.Linear(3, 1), step, metrics=score))
    assert run.metrics["score"].iloc[-1] == pytest.approx(float((X.relu().sum(1) * X[:, 0])[TRAIN:].mean()))
    assert not warnings_in(caplog)
    with pytest.raises(ConfigError, match="lists are for dice, iou and your own metrics"):
        by_fedsim(problem_of(nn.Linear(3, 1), step, metrics="mse"))


class Table(list):
    column_names = ("x",)


@pytest.mark.parametrize("sites", [{"north": X[:9], "south": list(X[9:TRAIN])}, [Table(X[:9]), Table(X[9:TRAIN])]])
def test_each_site_brings_its_items(sites):
    data, start = Dataset.from_items(sites, sites), nn.Linear(3, 1)
    run = by_fedsim(StepProblem(data, start, Natural(), shrink, validation=0), client_eval_every=1)
    assert_same_weights(run, by_loop(start, X, shrink))
    assert sorted(run.clients["test_samples"]) == [9, 17]


def phones():
    return fedsim.System(compute=DeviceCompute(mix={"slow_phone": 1}))


class Scan(torch.Tensor):
    def mode(self):
        raise TypeError("as with MONAI, which returns a plain tuple")


def test_items_of_a_tensor_subclass_are_counted_and_resumed(tmp_path):
    def run(items, rounds, **more):
        problem, stop = problem_of(start, items=items), fedsim.Stop(rounds=rounds)
        return fedsim.simulate(ScaffoldMomentum(), problem, phones(), stop=stop, clients=2, **more)

    start, stored = nn.Linear(3, 1), {"out": tmp_path, "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    run(X.as_subclass(Scan), 1, **stored)
    resumed, plain = run(X.as_subclass(Scan), 2, resume=True, **stored), run(X, 2)
    assert difference(resumed.model, plain.model) == 0
    assert resumed.events["train_seconds"].equals(plain.events["train_seconds"])


class Graph(SimpleNamespace):
    def to_dict(self):
        return {"nodes": {"x": self.x}}


@pytest.mark.parametrize("kind", [Graph, SimpleNamespace])
def test_times_follow_the_sizes_of_graphs(kind):
    items = [X[:4]] * 9 + [X[:160]] * 20
    problem = problem_of(nn.Linear(3, 8), lambda model, g: shrink(model, g.x), items, lambda xs: kind(x=torch.cat(xs)))
    small, large = by_fedsim(problem, system=phones()).events.groupby("client")["train_seconds"].first()
    assert large / small == pytest.approx(17 * 160 / (9 * 4), rel=0.01)


@pytest.mark.parametrize("is_lazy", [False, True])
def test_trials_leave_no_trace_in_running_statistics(is_lazy):
    def step(model, batch):
        return shrink(model.train(), batch)

    run = by_fedsim(problem_of(nn.LazyBatchNorm1d if is_lazy else nn.BatchNorm1d(3), step))
    assert_same_weights(run, by_loop(nn.BatchNorm1d(3), X, step))
    assert run.model["num_batches_tracked"] == 0


@pytest.mark.parametrize("ends_in_training", [False, True])
def test_each_batch_of_an_evaluation_meets_the_same_model(ends_in_training):
    def step(model, batch):
        with torch.no_grad():
            found = 0 if model.training else model(batch).mean()
        loss = shrink(model.train(), batch)
        model.train(ends_in_training)
        return {"loss": loss, "found": found}

    run = by_fedsim(problem_of(nn.BatchNorm1d(3), step, X + 5))
    assert_same_weights(run, model := by_loop(nn.BatchNorm1d(3), X + 5, shrink))
    assert run.metrics["found"].iloc[-1] == pytest.approx(float(model(X[TRAIN:] + 5).mean()), abs=1e-5)


def test_a_step_that_calls_train_has_the_usual_flops():
    model = nn.Sequential(nn.Linear(3, 500), nn.BatchNorm1d(500))
    steps = shrink, lambda model, batch: shrink(model.train(), batch)
    usual, got = (by_fedsim(problem_of(model, each), system=phones()).events["train_seconds"] for each in steps)
    assert got.equals(usual)


def test_trials_leave_no_trace_in_a_module_that_stays_in_training_mode():
    class Norm(nn.BatchNorm1d):
        def forward(self, x):
            return nn.BatchNorm1d.forward(self.train(), x)

    pairs = [(x, torch.zeros(3)) for x in X[:TRAIN]]
    data = Dataset.from_examples(pairs, pairs, clients=PARTS, targets="numbers")
    run = by_fedsim(fedsim.Regression(data, Norm(3), Natural(), validation=0))
    assert_same_weights(run, by_loop(Norm(3), X, shrink))


def test_a_step_that_fails_only_in_evaluation_mode_is_told_so():
    with pytest.raises(ConfigError, match=r"only in evaluation mode.*call model\.train\(\)"):
        by_fedsim(problem_of(nn.Linear(3, 1), lambda model, batch: shrink(model, batch) if model.training else []))
