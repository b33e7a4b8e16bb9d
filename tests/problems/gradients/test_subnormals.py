"""Which gradients treat subnormal numbers as zero."""

from functools import partial

import numpy as np
import pytest
import torch
from support.gpu_runs import DATA, interrupt, rule
from support.grids import deployed, grid_of
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.process.settings import flushes_denormals
from fedsim.data.partitions import Iid
from fedsim.flower.node import learner
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.models import Mlp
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


def flushed(found):
    return {name for name in ("in_layer", "in_forward", "in_backward") if not found.model[name].any()}


def run(layer=nn.LSTM, **more):
    problem = fedsim.Classification(DATA, partial(Probed, layer), Iid(), validation=0)
    return fedsim.simulate(FedAvg(rule()), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


@pytest.mark.parametrize(("layer", "probes"), [(nn.LSTM, {"in_layer"}), (nn.GRU, set()), (nn.RNN, set())])
def test_only_the_backward_pass_of_an_lstm_flushes(layer, probes):
    assert flushed(run(layer)) == probes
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


def test_a_resumed_run_flushes(tmp_path):
    expected = run()
    with pytest.raises(Interrupted):
        run(out=tmp_path, observer=interrupt)
    resumed = run(out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.model, expected.model, rtol=0, atol=0)
    assert flushed(resumed) == {"in_layer"}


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
    flat = FlatModule(Decoder(step), flushes_subnormals=True)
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
