"""Runs on a processor that takes oneDNN for large matrix products."""

from __future__ import annotations

import signal
from functools import partial

import pytest
import torch
from support.grids import IMAGES, deployed, grid_of, killed
from support.products import needs_onednn, on_processor, watched_products
from support.scripted import hashes
from support.threaded import all_threads_work, assert_same
from torch import nn

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError, Interrupted
from fedsim.core.process import arithmetic
from fedsim.core.process.products import library_of_processor
from fedsim.data.partitions import Iid
from fedsim.flower.node import learner
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.runs.provenance.ingredients import Difference
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.one_run.inputs import Planned
from fedsim.sweeps.one_run.members import Action, next_action

pytestmark = needs_onednn

X = torch.randn(420, 512, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def encoder():
    layer = nn.TransformerEncoderLayer(128, 4, 1024, dropout=0.1, batch_first=True)
    return nn.Sequential(nn.Unflatten(1, (4, 128)), nn.TransformerEncoder(layer, 1), nn.Flatten(), nn.Linear(512, 3))


def chain(*between):
    return nn.Sequential(nn.Linear(512, 600), nn.Tanh(), *between, nn.Linear(600, 520), nn.Tanh(), nn.Linear(520, 3))


MODELS = {"encoder": encoder, "in stacks": chain, "without autograd": lambda: chain(nn.Dropout(0.1))}


def simulate(model=encoder, rule=None, evaluate_fn=None, **more):
    torch.manual_seed(0)
    data = fedsim.Dataset(X[:300], Y[:300], X[300:], Y[300:], 3)
    problem = fedsim.Classification(data, model(), Iid(), validation=0, evaluate_fn=evaluate_fn)
    strategy = FedAvg(rule or fedsim.LocalSGD(lr=0.1, batch_size=70, steps=2))
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=2), clients=3, cohort=3, **more)


def interrupt(sim):
    if sim.version:
        raise Interrupted("test", signal.SIGINT)


@pytest.fixture
def calls(monkeypatch):
    on_processor(monkeypatch, True)
    arithmetic(library_of_processor())  # the hash makes products of its own
    return watched_products(monkeypatch)


@pytest.mark.parametrize("name", MODELS)
def test_a_run_differs_only_in_rounding_and_records_the_library(calls, monkeypatch, name):
    run, count = simulate(MODELS[name], eval_every=0), len(calls)
    on_processor(monkeypatch, False)
    plain = simulate(MODELS[name], eval_every=0)
    assert len(calls) == count > 0
    torch.testing.assert_close(run.model, plain.model, rtol=0, atol=1e-5)
    assert hashes(run)[1] == hashes(plain)[1], "times and traffic"
    assert run.manifest["execution"] == plain.manifest["execution"] | {"product_library": "onednn"}
    assert "product_library" not in plain.manifest["execution"]
    assert run.manifest["matrix_products"] != plain.manifest["matrix_products"]


@pytest.mark.parametrize("name", MODELS)
def test_threads_and_groups_change_no_bit(calls, monkeypatch, name):
    all_threads_work(monkeypatch)
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 60)
    alone = simulate(MODELS[name], pool=InlinePool(threads=1, group=1))
    assert_same(alone, simulate(MODELS[name], pool=InlinePool(threads=1)))
    assert all(each.in_main_thread for each in calls)
    assert_same(alone, simulate(MODELS[name], pool=InlinePool(threads=2)))
    assert not all(each.in_main_thread for each in calls)


@pytest.mark.xdist_group("ray")
@pytest.mark.usefixtures("cluster", "no_task_is_short")
@pytest.mark.parametrize("has_onednn", [True, False])
def test_workers_follow_the_driver(monkeypatch, has_onednn):
    on_processor(monkeypatch, has_onednn)
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 60)
    monkeypatch.setattr("fedsim.pool.ray_evaluation.SHORT_EVALUATION_SECONDS", 0.0)
    run = simulate(pool=RayPool(2))
    assert_same(run, simulate())
    assert [each["matrix_products"] for each in run.manifest["pool"]["workers"]] == [run.manifest["matrix_products"]]


class MultiplyingRows(fedsim.LocalSGD):
    """Each row stays by itself, but the product is large only in a large stack."""

    def direction(self, ctx, x, batch):
        gradient = super().direction(ctx, x, batch)
        gradient[:, : 2**13] = (gradient[:, : 2**13].reshape(-1, 256) @ torch.eye(256)).view(len(x), -1)
        return gradient


def test_the_products_of_a_rule_on_a_stack_keep_the_default(calls):
    run = simulate(chain, MultiplyingRows(batch_size=64, steps=1), eval_every=0)
    assert (run.events.outcome == "applied").sum() == 6
    assert not calls


@pytest.mark.parametrize("name", ["in stacks", "without autograd"])
@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_all_large_products_of_a_wide_mlp_take_onednn(calls, monkeypatch, name, momentum):
    rule = partial(fedsim.LocalSGD, lr=0.1, batch_size=80, steps=2, momentum=momentum)
    run = simulate(MODELS[name], rule(), eval_every=0)
    forward, backward, of_weights = {(80, 512, 600), (80, 600, 520)}, {(80, 520, 600)}, {(80, 512), (80, 600)}
    assert {each.shape for each in calls if each.shape[0] == 80} == forward | backward
    assert {each.shape[1:] for each in calls if each.shape[0] != 80} == of_weights
    on_processor(monkeypatch, False)
    torch.testing.assert_close(run.model, simulate(MODELS[name], rule(), eval_every=0).model, rtol=0, atol=1e-5)


def test_evaluations_take_onednn_but_not_the_function_of_a_user(calls, monkeypatch):
    def evaluate_fn(module):
        return {"sum": (X[:256, :256] @ X[:256, :256]).sum()}

    rule = partial(fedsim.LocalSGD, batch_size=2, steps=1)  # too small for oneDNN
    run = simulate(rule=rule(), evaluate_fn=evaluate_fn)
    assert calls
    assert (256, 256, 256) not in {each.shape for each in calls}
    on_processor(monkeypatch, False)
    assert list(run.metrics.loss) == pytest.approx(list(simulate(rule=rule()).metrics.loss), rel=1e-5)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.GRU(32, 256, batch_first=True)

    def forward(self, x):
        return self.layer(x.view(-1, 16, 32))[0][:, -1, :3]


@pytest.mark.parametrize(
    ("model", "batch_size"),
    [
        (lambda: nn.Sequential(nn.Linear(512, 900), nn.Softsign(), nn.Linear(900, 3)), 100),
        (encoder, 16),
        (Recurrent, 15),
    ],
    ids=["small model", "small batch", "recurrent"],
)
def test_steps_with_mostly_small_products_keep_the_default(calls, model, batch_size):
    simulate(model, fedsim.LocalSGD(batch_size=batch_size, steps=1), eval_every=0)
    assert not calls


def test_the_code_around_a_run_keeps_the_default(calls):
    simulate(observer=lambda _: X[:256, :256] @ X[:256, :256])
    assert calls
    assert (256, 256, 256) not in {each.shape for each in calls}


@pytest.mark.parametrize("began_with_onednn", [True, False])
def test_a_resume_follows_the_run(monkeypatch, tmp_path, began_with_onednn):
    on_processor(monkeypatch, began_with_onednn)
    whole, pool = simulate(), InlinePool()
    with pytest.raises(Interrupted):
        simulate(out=tmp_path, observer=interrupt)
    on_processor(monkeypatch, not began_with_onednn)
    resumed = simulate(out=tmp_path, resume=True, pool=pool)
    assert hashes(resumed) == hashes(whole)
    assert resumed.manifest["execution"] == whole.manifest["execution"]
    assert simulate(pool=pool).manifest["execution"] != whole.manifest["execution"], "the pool's next run chooses anew"


def test_a_resume_without_onednn_is_refused(monkeypatch, tmp_path):
    on_processor(monkeypatch, True)
    with pytest.raises(Interrupted):
        simulate(out=tmp_path, observer=interrupt)
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    with pytest.raises(ConfigError, match="product_library onednn -> torch"):
        simulate(out=tmp_path, resume=True)


@pytest.mark.parametrize("began_with_onednn", [True, False])
def test_a_sweep_continues_and_keeps_its_runs(monkeypatch, tmp_path, began_with_onednn):
    def assembly(*more):
        return Assembly(*compose_run(["rounds=2", "clients=4", "cohort=2", "model.hidden=4", *more], tmp_path))

    on_processor(monkeypatch, began_with_onednn)
    complete, stopped = assembly(f"out={tmp_path / 'complete'}").run(), tmp_path / "stopped"
    with pytest.raises(Interrupted):
        assembly(f"out={stopped}").run(interrupt)
    same = Difference(complete, Planned.of(assembly()))
    assert not same.texts()
    assert not same.has_other_processor, "or the data on a sweep's nodes would not be compared"
    on_processor(monkeypatch, not began_with_onednn)
    assert Difference(complete, Planned.of(assembly())).only_processor
    assert next_action(assembly(), stopped, allow_changes=False) is Action.RESUME


def test_nodes_choose_for_themselves_and_a_resumed_server_follows_its_run(calls, monkeypatch, tmp_path):
    settings = *IMAGES, "model.hidden=[1024,512]", "local.batch_size=40", "local.steps=1", "rounds=2"
    grid = grid_of(tmp_path, *settings, "eval_every=0", "strategy=moon")
    on_processor(monkeypatch, False)
    monkeypatch.setattr(learner, "library_of_processor", lambda: "onednn")
    killed(grid, lambda deployment: deployment.version == 1)
    assert calls
    on_processor(monkeypatch, True)
    assert "execution" not in deployed(grid).manifest
