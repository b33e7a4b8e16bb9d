"""The norms of long vectors are accurate, and those of short ones are torch's."""

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.local_rules import SAM
from fedsim.strategies.fedavg import FedAvg
from fedsim.training.native import NativeEngine


@pytest.mark.parametrize("size", [10**6 + 1, 2**22])
def test_long_norms_are_accurate_and_the_same_in_any_stack(size):
    x = torch.stack([torch.randn(size, generator=torch.Generator().manual_seed(0)), torch.full((size,), 0.1)])
    np.testing.assert_allclose(fedsim.row_norms(x)[:, 0], np.linalg.norm(x.double().numpy(), axis=1), rtol=1e-5)
    assert torch.equal(fedsim.row_norms(x)[1], fedsim.row_norms(x[1].clone()))
    assert torch.equal(fedsim.row_norms(x[:, : 10**6]), x[:, : 10**6].norm(dim=-1, keepdim=True))


def step(rule, layer=nn.GELU, **more):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2000, 1500), layer(), nn.Linear(1500, 2))
    data = fedsim.Dataset(torch.randn(1, 2000), torch.tensor([0]), torch.randn(2, 2000), torch.tensor([0, 1]), 2)
    problem = fedsim.Classification(data, model, validation=0)
    run = fedsim.simulate(FedAvg(rule), problem, stop=fedsim.Stop(rounds=1), clients=1, eval_every=0, **more)
    return torch.cat([(run.model[name].double() - each).flatten() for name, each in model.state_dict().items()])


def test_clipped_steps_have_their_length():
    assert step(fedsim.LocalSGD(lr=1, clip=1)).norm() == pytest.approx(1, rel=1e-5)
    assert step(fedsim.LocalSGD(lr=1), privacy=ExampleNoise(clip=1, noise_multiplier=0)).norm() == pytest.approx(
        1, rel=1e-5
    )


def test_the_kernel_makes_the_same_step_uphill(monkeypatch):
    compiled = step(SAM(), nn.ReLU)
    monkeypatch.setattr(NativeEngine, "can_correct", lambda *_: False)
    assert torch.equal(compiled, step(SAM(), nn.ReLU))
