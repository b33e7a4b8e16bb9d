"""Which gradients treat subnormal numbers as zero."""

from functools import partial

import numpy as np
import pytest
import torch
from support.gpu_runs import DATA, interrupt, rule
from support.grids import deployed, grid_of
from torch import nn

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.process.settings import flushes_denormals
from fedsim.data.partitions import Iid
from fedsim.flower.node import learner
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.models import Mlp
from fedsim.runs.preparation import problem as preparation
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import threads


class Probed(nn.Module):
    """The gradient of ``probe`` passes through a subnormal number, so it stays 0 exactly if these are flushed."""

    def __init__(self, layer=nn.GRUCell):
        super().__init__()
        self.layer, self.probe = layer(4, 3), nn.Parameter(torch.zeros(3))

    def forward(self, x):
        outputs = self.layer(x[:, None])[0][:, 0] if isinstance(self.layer, nn.LSTM) else self.layer(x)
        return outputs + self.probe * 1e30 * 1e-20 * 1e-20


def run(layer=nn.GRUCell, **more):
    problem = fedsim.Classification(DATA, partial(Probed, layer), Iid(), validation=0)
    return fedsim.simulate(FedAvg(rule()), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


@pytest.mark.parametrize("layer", [partial(nn.LSTM, batch_first=True), nn.GRUCell, nn.Linear])
def test_only_recurrent_modules_flush_and_only_in_their_gradients(layer):
    found = run(layer)
    assert found.model["probe"].any() == (layer is nn.Linear)
    assert ("flushed_subnormals" in found.manifest) == (layer is not nn.Linear)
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
    assert not run(pool=pool()).model["probe"].any()


@pytest.mark.parametrize("is_earlier", [True, False])
def test_a_stopped_run_goes_on_as_it_began(is_earlier, tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        if is_earlier:
            earlier.setattr(preparation, "flush_subnormals", lambda problem: None)
        expected = run().model
        with pytest.raises(Interrupted):
            run(out=tmp_path, observer=interrupt)
    torch.testing.assert_close(run(out=tmp_path, resume=True).model, expected, rtol=0, atol=0)
    assert expected["probe"].any() == is_earlier


@pytest.mark.parametrize("node_threads", [1, 2])
def test_nodes_flush_only_on_one_thread(node_threads, tmp_path, monkeypatch):
    monkeypatch.setattr(Mlp, "build", lambda self, shape, outputs: Probed())
    monkeypatch.setattr(learner, "_threads_of", lambda context: node_threads)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
    np.savez(tmp_path / "data.npz", x=np.random.default_rng(0).random((45, 4)), y=np.arange(45) % 3)
    words = "problem=classification", "partition=iid", "data=npz", f"data.path={tmp_path / 'data.npz'}", "model=mlp"
    assert deployed(grid_of(tmp_path, *words, "rounds=1")).model["probe"].any() == (node_threads == 2)
