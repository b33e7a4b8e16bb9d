"""BatchNorm and GroupNorm as manual layers, in torch and in C, against autograd."""

from __future__ import annotations

import copy
import signal
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support import hashes
from support.deployed import difference, simulated
from support.grids import IMAGES, deployed, grid_of
from support.odd_modules import SEED, prepared
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Natural
from fedsim.local_rules import SAM
from fedsim.pool import InlinePool
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.manual_layers.conversion import manual_layers
from fedsim.problems.manual_layers.layers import GradientWriter, to_channels_last, with_running_statistics
from fedsim.problems.preparing import fast_paths
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.scaffold import Scaffold
from fedsim.training import threads
from fedsim.training.backend import trainer_for
from fedsim.training.native import instruction_sets
from fedsim.training.native.normalisation import NativeNormalisation

needs_c = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")

SHAPE = (2, 9, 8)

NORMS = {
    "batch": nn.BatchNorm2d,
    "group": partial(nn.GroupNorm, 2),
    "batch without parameters": partial(nn.BatchNorm2d, eps=0.1, momentum=0.7, affine=False),
    "group without parameters": partial(nn.GroupNorm, 1, eps=0.1, affine=False),
}


def in_sequence(norm):
    return nn.Sequential(
        norm(2), nn.Conv2d(2, 8, 3), norm(8), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(8, 8, 3, padding=1), norm(8),
        nn.ReLU(), nn.Flatten(), nn.Linear(72, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.GroupNorm(2, 6), nn.Linear(6, 3),
    )  # fmt: skip


class Net(nn.Module):
    def __init__(self, norm=nn.BatchNorm2d):
        super().__init__()
        self.conv, self.norm = nn.Conv2d(2, 8, 3), norm(8)
        self.hidden, self.flat_norm, self.head = nn.Linear(72, 6), nn.BatchNorm1d(6), nn.Linear(6, 3)

    def forward(self, x):
        x = functional.relu(functional.max_pool2d(self.norm(self.conv(x)), 2))
        x = functional.dropout(self.flat_norm(self.hidden(x.flatten(1))), 0.2, self.training)
        return self.head(torch.tanh(x))


class Signals(nn.Module):
    def __init__(self, _):
        super().__init__()
        self.norm, self.head = nn.BatchNorm1d(2), nn.Linear(144, 3)

    def forward(self, x):
        return self.head(self.norm(x.view(-1, 2, 72)).flatten(1))


def randomised(module):
    """Weights of both signs, and statistics other than 0 and 1."""
    for part in module.modules():
        if isinstance(part, (nn.BatchNorm1d, nn.BatchNorm2d, nn.GroupNorm)):
            for name, each in part.state_dict().items():
                if each.is_floating_point():
                    each.uniform_(0.5 if name == "running_var" else -1.5, 1.5)
    return module


@pytest.mark.parametrize("norm", NORMS)
@pytest.mark.parametrize("make", [in_sequence, Net, Signals])
def test_gradient_step_and_statistics_are_those_of_autograd_in_float64(make, norm):
    torch.manual_seed(0)
    module = randomised(make(NORMS[norm]).double())
    problem = prepared(copy.deepcopy(module), SHAPE, 7)
    manual, x, (inputs, labels) = gradients_of(problem).manual, problem.initial(), problem.examples(0)
    assert torch.equal(x, problem.layout.join(module.state_dict()))  # no trial has changed the statistics
    stepped, gradient = x.clone(), manual.gradient(x, inputs, labels, 5)
    manual.descend(stepped, inputs, labels, 0.1, 5)
    torch.manual_seed(5)
    functional.cross_entropy(module(inputs), labels).backward()
    expected = torch.cat(
        [*(each.grad.flatten() for each in module.parameters()), x.new_zeros(problem.layout.statistics)]
    )
    close = partial(torch.testing.assert_close, rtol=1e-10, atol=1e-10)
    close(gradient, expected)
    close(x, problem.layout.join(module.state_dict()))
    close(stepped, x - 0.1 * expected)


@pytest.mark.parametrize("norm", ["batch", "group"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_in_half_precision_the_gradient_is_that_of_autograd_up_to_rounding(dtype, norm):
    torch.manual_seed(0)
    layers = nn.Conv2d(2, 8, 3, bias=False), NORMS[norm](8), nn.Tanh(), nn.Flatten(), nn.Linear(336, 3)
    module = randomised(nn.Sequential(*layers))
    problem = problem_of(lambda: module, dtype)
    problem.prepare(3, Randomness(0))
    inputs, labels = problem.examples(0)
    gradient = gradients_of(problem).manual.gradient(problem.initial(), inputs, labels, None).double()
    functional.cross_entropy(module.double()(inputs.double()), labels).backward()
    found = problem.layout.split(gradient)
    for name, each in module.named_parameters():
        assert (found[name] - each.grad).norm() < 10 * torch.finfo(dtype).eps * each.grad.norm(), name


def fused_and_by_autograd(parts, x, training=True):
    """Output, gradients and statistics of the layer in C, and of the modules in float64."""
    module = nn.Sequential(*parts, nn.Flatten())
    flat = FlatModule(copy.deepcopy(module), changed_buffers=[name for name, _ in module.named_buffers()])
    layers = manual_layers(flat.module, flat.layout, x.shape[1:])
    layer, _ = NativeNormalisation.put_into(layers if training else with_running_statistics(layers))
    views, exact, reference = flat.layout.split(flat.values), x.double().requires_grad_(), module[:-1].double()
    (output, saved), wanted = layer.forward(views, x, None), reference.train(training)(exact)
    assert isinstance(saved, tuple) == (x.shape[1] % 8 == 0)  # torch's parts save a list
    found, expected = [output, *views.values()], [wanted, *map(reference.state_dict().get, views)]
    if training:
        slope, written = torch.randn(output.shape), torch.full_like(flat.values, torch.nan)
        below = layer.backward(views, saved, slope.clone(), GradientWriter(flat.layout.split(written), 0.0, 1.0), True)
        of_input, *others = torch.autograd.grad((wanted * slope).sum(), [exact, *reference.parameters()])
        found += [below, written]
        expected += [of_input, torch.cat([*others, exact.new_zeros(flat.layout.statistics)])]
    return found, [each.detach().float() for each in expected]


@needs_c
@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    size=st.integers(2, 4), channels=st.sampled_from([8, 16, 24, 12]), groups=st.sampled_from([None, 1, 2, 4]),
    height=st.integers(2, 7), width=st.integers(2, 7), after=st.sampled_from(["r", "rp", "pr"]), ties=st.booleans(),
    order=st.sampled_from([torch.clone, to_channels_last]), training=st.booleans(),
)  # fmt: skip
def test_the_layer_in_c_equals_autograd(size, channels, groups, height, width, after, ties, order, training):
    torch.manual_seed(height * width)
    norm = randomised(nn.BatchNorm2d(channels, momentum=0.3) if groups is None else nn.GroupNorm(groups, channels))
    x = torch.randn(size, channels, height, width) * 2 + 1
    parts = [norm, *(nn.ReLU() if each == "r" else nn.MaxPool2d(2) for each in after)]
    torch.testing.assert_close(
        *fused_and_by_autograd(parts, order(x.round() if ties else x), training), rtol=2e-5, atol=2e-5
    )


@needs_c
@pytest.mark.parametrize("channels", [8, 6])
@pytest.mark.parametrize("norm", ["batch", "group"])
def test_a_small_variance_beside_a_large_mean_is_kept(norm, channels):
    torch.manual_seed(0)
    x = to_channels_last(torch.randn(4, channels, 6, 6) + 1000)  # squares of 1000 are rounded by 0.06
    found, expected = fused_and_by_autograd([NORMS[norm](channels), nn.ReLU()], x)
    torch.testing.assert_close(found[0], expected[0], rtol=0, atol=1e-3)


@needs_c
@pytest.mark.parametrize("norm", ["batch", "group"])
def test_a_nan_reaches_the_output_and_the_gradient(norm):
    x = torch.randn(2, 8, 4, 4)
    x[1, 2, 3, 3] = torch.nan
    found, expected = fused_and_by_autograd([NORMS[norm](8), nn.ReLU(), nn.MaxPool2d(2)], x)
    assert torch.equal(found[0].isnan(), expected[0].isnan())
    assert found[-1].isnan().any()


@needs_c
def test_the_log_names_the_layers_in_c():
    trainer = trainer_for(prepared(Net, SHAPE, 4), {"train": fedsim.LocalSGD()}, Randomness(SEED))
    assert trainer.how_trained == "one by one, by torch, with linear layers and normalisations in C"


class Subclass(nn.BatchNorm2d):
    pass


def shared_norm():
    norm = nn.BatchNorm1d(4, affine=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(144, 4), norm, nn.Linear(4, 4), norm, nn.Linear(4, 3))


def with_frozen_norm():
    net = Net()
    net.norm.requires_grad_(False)
    return net


def with_norm_in_evaluation_mode():
    net = in_sequence(nn.BatchNorm2d)
    net[2].eval()
    return net


@pytest.mark.parametrize(
    ("make", "more", "reason"),
    [
        (partial(Net, partial(nn.BatchNorm2d, momentum=None)), {}, "the layer norm has momentum=None"),
        (partial(in_sequence, partial(nn.BatchNorm2d, momentum=None)), {}, "the layer 0 has momentum=None"),
        (with_frozen_norm, {}, "norm.weight is frozen"),
        (with_norm_in_evaluation_mode, {}, "the layer 2 is in evaluation mode during training"),
        (partial(Net, Subclass), {}, "the layer norm is a subclass of BatchNorm2d"),
        (shared_norm, {}, "2.running_mean is shared, or training does not change it"),
        (Net, {"channels_last": True}, "of problem.channels_last"),
    ],
)
def test_other_forms_stay_with_autograd_and_say_why(make, more, reason):
    problem = prepared(make, SHAPE, 4, **more)
    assert gradients_of(problem).manual is None
    assert problem.computed_by == f"torch, with autograd and not the kernel, because {reason}"


def problem_of(model=Net, dtype=torch.float32, **more):
    """With batches of four, the last batch of a client has one example."""
    x, y = torch.randn(39, *SHAPE, generator=torch.Generator().manual_seed(0), dtype=dtype), torch.arange(39) % 3
    data = fedsim.Dataset(x, y, x[:9], y[:9], 3, train_ids=torch.arange(39) // 13)
    torch.manual_seed(0)
    return fedsim.Classification(data, model().to(dtype), Natural(), validation=0, **more)


def run(problem, strategy=FedAvg, rule=fedsim.LocalSGD, **more):
    method = strategy(rule(lr=0.02, batch_size=4, steps=4))
    return fedsim.simulate(method, problem, stop=fedsim.Stop(rounds=3), clients=3, cohort=3, eval_every=1, **more)


def by_autograd(monkeypatch):
    monkeypatch.setattr(fast_paths, "setting_against_layers", lambda *_: "of a test")


CASES = {
    "FedAvg": ({}, {}),
    "SAM": ({}, {"rule": SAM}),
    "corrections": ({}, {"strategy": Scaffold}),
    "asynchronous": ({}, {"strategy": FedBuff}),
    "local statistics": ({"buffers": "local", "client_test": 0.3}, {}),
    "private norms": ({"private": "norms", "client_test": 0.3}, {}),
    "submodels": (
        {"model": lambda: nn.Sequential(*in_sequence(NORMS["group"])[1:])},
        {"strategy": partial(HeteroFL, rates=[1, 0.75])},
    ),
}


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 1e-4)])
@pytest.mark.parametrize("case", CASES)
def test_a_run_has_the_model_metrics_and_times_of_autograd(case, dtype, tolerance, monkeypatch):
    of_problem, of_run = CASES[case]
    fast, slow = (problem_of(dtype=dtype, **of_problem) for _ in range(2))
    ours = run(fast, **of_run)
    by_autograd(monkeypatch)
    expected = run(slow, **of_run)
    assert gradients_of(fast).normalises
    assert not gradients_of(slow).normalises
    assert difference(ours.model, expected.model) < tolerance
    assert ours.metrics["time"].tolist() == expected.metrics["time"].tolist()
    for column in ours.metrics.filter(like="loss"):
        assert ours.metrics[column].tolist() == pytest.approx(expected.metrics[column].tolist(), 1e-4, nan_ok=True)


def test_threads_and_groups_change_no_bit_with_dropout_in_a_batch_of_one(monkeypatch):
    expected = hashes(run(problem_of(), pool=InlinePool(group=1, threads=1)))
    monkeypatch.setattr(threads, "LAYER_MULTIPLICATIONS", 1)
    problem = problem_of()
    assert hashes(run(problem, pool=InlinePool(threads=3))) == expected
    assert problem._thread_use().draws


def interrupt(rounds, sim):
    if sim.round == rounds:
        raise Interrupted("test", signal.SIGINT)


def test_a_resumed_run_has_the_same_bits(tmp_path):
    expected = run(problem_of())
    with pytest.raises(Interrupted):
        run(problem_of(), out=tmp_path, observer=partial(interrupt, 1))
    resumed = run(problem_of(), out=tmp_path, resume=True)
    assert hashes(resumed) == hashes(expected)
    assert resumed.metrics["loss"].tolist() == expected.metrics["loss"].tolist()


def test_nodes_have_the_bits_of_a_simulation(tmp_path):
    grid = grid_of(tmp_path, *IMAGES, "model.batch_norm=true", "rounds=2")
    found = deployed(grid)
    assert difference(found.model, simulated(grid, (0.0, 0.0, 0.0)).model) == 0
