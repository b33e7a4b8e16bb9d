"""Time from the outputs of operations: counts against outputs counted by hand, and the clock against its formula."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid, Natural
from fedsim.devices.costs import Energy
from fedsim.devices.device_classes import DEVICE_CLASSES, DeviceCompute
from fedsim.devices.network import NoNetwork
from fedsim.problems.flops.counter import OutputCounter
from fedsim.problems.flops.operations import counting
from fedsim.problems.flops.outputs import counting_outputs
from fedsim.problems.models import Architectures, Mlp
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF
from fedsim.strategies.lora import LoRA


def problem_of(model, shape=(8,), **more):
    x, y = torch.rand(48, *shape, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 3
    return fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x[:3], y[:3]), model, Iid(), validation=0, **more)


def run(problem, compute, strategy=None, clients=2, rounds=1, **more):
    strategy = strategy or FedAvg(fedsim.LocalSGD(steps=1, batch_size=6))
    system, more = fedsim.System(compute, NoNetwork(), costs=Energy(1, radio="none")), {"cohort": clients, **more}
    return fedsim.simulate(strategy, problem, system, stop=fedsim.Stop(rounds=rounds), clients=clients, **more)


def task_seconds(done):
    return done.events[done.events.version == 0].sort_values("client").train_seconds.tolist()


def seconds_of(device, model, x, backward=True):
    """The formula for one real pass over a whole batch."""
    with counting() as flops, counting_outputs() as outputs:
        loss = nn.functional.cross_entropy(model(x), torch.zeros(len(x), dtype=torch.int64))
        if backward:
            torch.autograd.grad(loss, [each for each in model.parameters() if each.requires_grad])
    gflops, rate = DEVICE_CLASSES[device].with_outputs or (DEVICE_CLASSES[device].gflops, np.inf)
    return flops.get_total_flops() / gflops / 1e9 + outputs.get_total_flops() / rate


class Functions(nn.Module):
    """Has no layers. Its positions have a sum over the batch as their gradient."""

    def __init__(self):
        super().__init__()
        self.weight, self.positions = nn.Parameter(torch.ones(8, 500)), nn.Parameter(torch.ones(1, 500))

    def forward(self, x):
        return (x @ self.weight + self.positions).tanh()[:, :3]


def mlp(frozen=False):
    return nn.Sequential(nn.Linear(8, 500).requires_grad_(not frozen), nn.ReLU(), nn.Linear(500, 3))


def test_views_copies_and_allocations_have_no_outputs():
    x = torch.ones(4, 6)
    with counting_outputs() as outputs:
        x.T.reshape(-1).double().unsqueeze_(0), torch.empty(9), x.unsafe_chunk(2), x.to_sparse()
        assert outputs.get_total_flops() == 0
        (x @ x.T).relu_().max(0)
    assert outputs.get_total_flops() == 16 + 16 + 2 * 4


def test_frozen_layers_have_no_outputs_in_the_backward_pass():
    def count(frozen):
        (problem := problem_of(mlp(frozen))).prepare(1, Randomness(0))
        return np.array(OutputCounter(problem).count())

    # Each batch has the gradients of a weight and a bias, each example those before and after the ReLU.
    assert (count(False) - count(True)).tolist() == [8 * 500 + 500, 2 * 500, 0]


@pytest.mark.parametrize("make", [mlp, lambda: mlp(True), Functions])
def test_each_class_in_a_mix_pays_its_own_formula(make):
    compute = DeviceCompute(["slow_phone", "pi4", "pi5"])
    local = fedsim.LocalSGD(steps=2, batch_size=6)
    done = run(problem_of(make), compute, FedAvg(local), 8)
    expected = [2 * seconds_of(each, make(), torch.ones(6, 8)) for each in done.clients.device]
    assert done.clients.device.nunique() == 3
    assert task_seconds(done) == pytest.approx(expected, rel=5e-3)
    assert (2 * done.clients.seconds_per_step).tolist() == pytest.approx(task_seconds(done), abs=1e-9)
    watts = done.clients.device.map({"slow_phone": 1, "pi4": 7.2 - 1.6, "pi5": 13.8 - 2.8})
    assert done.summary["joules"] == pytest.approx(watts @ expected, rel=5e-3)


def test_a_report_of_losses_takes_the_outputs_of_the_forward_pass():
    links = run(problem_of(mlp), DeviceCompute("pi4"), cohort=1, selection=PowerOfChoice(2)).links
    expected = seconds_of("pi4", mlp(), torch.ones(24, 8), backward=False)
    assert links[links.dst == fedsim.SERVER].sent.tolist() == pytest.approx([expected] * 2, rel=5e-3)


class Attending(nn.Module):
    def __init__(self):
        super().__init__()
        self.inputs = nn.Linear(4, 32)

    def forward(self, x):
        x = self.inputs(x)
        return nn.functional.scaled_dot_product_attention(x, x, x).mean(1)[:, :3]


def test_a_client_pays_for_the_outputs_of_its_own_lengths():
    lengths = [10] * 3 + [30] * 3 + [90] * 3
    rows = [(torch.ones(each, 4), at % 3) for at, each in enumerate(lengths)]
    data = fedsim.Dataset.from_examples(rows, rows, clients=np.arange(9) // 3)
    done = run(fedsim.Classification(data, Attending, Natural(), validation=0), DeviceCompute("pi4"), clients=3)
    expected = [seconds_of("pi4", Attending(), torch.ones(3, each, 4)) for each in (10, 30, 90)]
    assert task_seconds(done) == pytest.approx(expected, rel=5e-3)


def test_architectures_take_and_are_expected_to_take_their_own_time():
    models, expected = [Mlp([64, 64]), Mlp([400])], []  # about equal FLOPs, but other outputs

    def observer(sim):
        expected[:] = sim.expected_seconds(np.arange(2), 1)

    problem = problem_of(Architectures(models, [0, 1]), server_examples=0.25)
    strategy = FedDF(fedsim.LocalSGD(steps=1, batch_size=6), steps=0)
    found = task_seconds(run(problem, DeviceCompute("pi4"), strategy, observer=observer))
    alone = [task_seconds(run(problem_of(each), DeviceCompute("pi4")))[0] for each in models]
    assert found == pytest.approx(alone, abs=1e-9)
    assert expected == pytest.approx(alone, abs=1e-9)


class Adapted(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.frozen = nn.Linear(inputs, outputs).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(inputs, 2, bias=False), nn.Linear(2, outputs, bias=False))

    def forward(self, x):
        return self.frozen(x) + self.adapter(x)


def test_lora_takes_about_the_time_of_real_adapters():
    strategy = LoRA(fedsim.LocalSGD(steps=1, batch_size=24), rank=2)
    expected = seconds_of("pi4", nn.Sequential(Adapted(8, 500), nn.ReLU(), Adapted(500, 3)), torch.ones(24, 8))
    assert task_seconds(run(problem_of(mlp), DeviceCompute("pi4"), strategy)) == pytest.approx([expected] * 2, rel=0.05)


class OwnSpeeds(DeviceCompute):
    def draw_gflops(self, clients, draw):
        return super().draw_gflops(clients, draw)


@pytest.mark.parametrize("compute", [DeviceCompute("pi4", flops=25_000), OwnSpeeds("pi4")])
def test_flops_and_speeds_of_a_user_keep_their_meaning(compute):
    done = run(problem_of(mlp), compute)
    assert task_seconds(done) == pytest.approx([6 * 2 * (2 * 8 + 3 * 3) * 500 / 11.8e9] * 2, abs=1e-9)
    assert "memory traffic takes no time" in done.manifest["compute_caveat"]


def test_a_resumed_run_keeps_its_outputs(tmp_path, monkeypatch):
    more = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    first = run(problem_of(mlp), DeviceCompute("pi5"), **more).summary["time"]
    monkeypatch.setattr("fedsim.runs.preparation.flops.OutputCounter", None)
    assert run(problem_of(mlp), DeviceCompute("pi5"), rounds=2, resume=True, **more).summary["time"] == 2 * first
    assert "compute_caveat" not in json.loads((tmp_path / "run" / "manifest.json").read_text())
