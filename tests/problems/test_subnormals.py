"""Which gradients treat subnormal numbers as zero."""

import shutil
from functools import partial

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord
from support.gpu_runs import DATA, interrupt, rule
from support.grids import deployed, grid_of, killed
from support.releases import unpacked
from support.stored_runs import simulate
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.process.settings import flushes_denormals
from fedsim.data.partitions import Iid
from fedsim.flower.client_app import app
from fedsim.flower.node import learner
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.models import Mlp
from fedsim.runs.preparation import problem as preparation
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import threads


class Probed(nn.Module):
    """The gradient of each probe passes through a subnormal number, so it stays 0 exactly if that is flushed."""

    def __init__(self, layer=nn.LSTM):
        super().__init__()
        self.layer = layer(4, 3)
        self.in_layer, self.in_forward, self.in_backward = (nn.Parameter(torch.zeros(1)) for _ in range(3))

    def forward(self, x):
        faint = self.layer(x[None] + self.in_layer * 1e30)[0][0] * 1e-20 * 1e-19
        own = self.in_forward * (torch.tensor(1e-20) * 1e-20 * 1e30) + self.in_backward * 1e30 * 1e-20 * 1e-20
        return self.layer(x[None] + own)[0][0] + faint


FLUSHED = {False: set(), "lstm": {"in_layer"}, True: {"in_layer", "in_forward", "in_backward"}}


def flushed(found):
    return {name for name in FLUSHED[True] if not found.model[name].any()}


def run(layer=nn.LSTM, **more):
    problem = fedsim.Classification(DATA, partial(Probed, layer), Iid(), validation=0)
    return fedsim.simulate(FedAvg(rule()), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


@pytest.mark.parametrize(("layer", "where"), [(nn.LSTM, "lstm"), (nn.GRU, False), (nn.RNN, False)])
def test_only_the_backward_pass_of_an_lstm_flushes(layer, where):
    found = run(layer)
    assert flushed(found) == FLUSHED[where]
    assert found.manifest.get("flushed_subnormals", False) == where
    assert not flushes_denormals()


def test_a_program_that_flushes_keeps_its_setting():
    torch.set_flush_denormal(True)
    try:
        run()
        assert flushes_denormals()
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.parametrize(
    "pool",
    [
        partial(InlinePool, threads=2, thread_safe=True),
        RayPool,
    ],
)
def test_threads_and_workers_flush(pool, monkeypatch):
    monkeypatch.setattr(threads, "LAYER_MULTIPLICATIONS", 1)
    assert flushed(run(pool=pool())) == {"in_layer"}


@pytest.mark.parametrize("where", FLUSHED)
def test_a_stopped_run_goes_on_as_it_began(where, tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(preparation, "IN_LSTM", where)
        expected = run()
        with pytest.raises(Interrupted):
            run(out=tmp_path, observer=interrupt)
    resumed = run(out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.model, expected.model, rtol=0, atol=0)
    assert flushed(resumed) == FLUSHED[where]
    assert resumed.manifest.get("flushed_subnormals", False) == where


@pytest.mark.parametrize("name", ["python_lstm", "python_gru"])
def test_a_stopped_run_of_0_11_still_flushes_its_own_arithmetic(name, tmp_path):
    out = shutil.copytree(unpacked("0.11.0") / "stopped" / name, tmp_path / name)
    assert not simulate(name, out=out, resume=True, allow_changes=True).model["probes"].any()
    assert simulate(name).model["probes"].all()


@pytest.fixture
def grid(tmp_path, monkeypatch):
    monkeypatch.setattr(Mlp, "build", lambda self, shape, outputs: Probed())
    np.savez(tmp_path / "data.npz", x=np.random.default_rng(0).random((45, 4)), y=np.arange(45) % 3)
    words = "problem=classification", "partition=iid", "data=npz", f"data.path={tmp_path / 'data.npz'}", "model=mlp"
    return grid_of(tmp_path, *words, "rounds=3")


@pytest.mark.parametrize("node_threads", [1, 2])
def test_nodes_flush_only_on_one_thread(node_threads, grid, monkeypatch):
    monkeypatch.setattr(learner, "_threads_of", lambda context: node_threads)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
    assert flushed(deployed(grid)) == ({"in_layer"} if node_threads == 1 else set())


@pytest.mark.parametrize("where", ["lstm", True])
def test_a_deployment_goes_on_as_it_began_without_the_record_of_older_nodes(where, grid, monkeypatch):
    records = set()

    def node(message, context):
        records.update(message.content)
        return app(message, context)

    grid.client_app = node
    with monkeypatch.context() as earlier:
        earlier.setattr(preparation, "IN_LSTM", where)
        killed(grid, lambda run: run.version == 1)
    assert flushed(deployed(grid)) == FLUSHED[where]
    assert records & {"flushing", "flushes_subnormals"} == {"flushing"}


def test_a_node_keeps_the_arithmetic_of_a_server_of_0_11(grid):
    def node(message, context):
        message.content.pop("flushing", None)
        message.content["flushes_subnormals"] = ConfigRecord()
        return app(message, context)

    grid.client_app = node
    assert flushed(deployed(grid)) == FLUSHED[True]


class Decoder(nn.Module):
    """Calls ``step(lstm, x)`` three times."""

    def __init__(self, step):
        super().__init__()
        self.lstm, self.step = nn.LSTM(3, 3, num_layers=2), step

    def forward(self, x):
        x = x[None].requires_grad_()
        for _ in range(3):
            x = self.step(self.lstm, x)
        return x[0]


def gradient_of(step):
    flat = FlatModule(Decoder(step), flushes_subnormals="lstm")
    return flat.gradient(flat.values, torch.eye(3), torch.arange(3), None)


@pytest.mark.parametrize("place", ["tensor", "before", "after", "module", "function", "checkpoint", "reentrant"])
def test_no_code_of_the_user_flushes_in_a_backward_pass(place):
    seen = set()

    def note(*_):
        seen.add(flushes_denormals())

    class Noting(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x: x.clone())
        backward = staticmethod(lambda ctx, gradient: note() or gradient)

    def step(lstm, x):
        if place in ("checkpoint", "reentrant"):
            return checkpoint(lambda x: note() or lstm(x)[0], x, use_reentrant=place == "reentrant")
        if place == "function":
            return Noting.apply(lstm(x)[0])
        if place == "module":
            with lstm.register_full_backward_hook(note):
                return lstm(x)[0]
        y = lstm(x)[0]
        {"tensor": y.register_hook, "before": y.grad_fn.register_prehook, "after": y.grad_fn.register_hook}[place](note)
        return y

    gradient_of(step)
    assert seen == {False}


def test_an_error_within_the_lstm_ends_the_flushing():
    with pytest.raises(RuntimeError) as raised:  # it keeps the graph, whose deletion would also end the flushing
        gradient_of(lambda lstm, x: lstm(x)[0].mul_(2))
    assert "inplace operation" in str(raised.value)
    assert not flushes_denormals()
