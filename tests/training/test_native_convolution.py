"""Convolutions with ReLU and pooling in C, against autograd."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.odd_modules import SEED, deltas, prepared, tasks
from torch import nn

from fedsim.client import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.problems.manual_layers.conversion import manual_layers
from fedsim.problems.manual_layers.layers import GradientWriter, to_channels_last
from fedsim.problems.models import Cnn, LeNet
from fedsim.training.backend import trainer_for
from fedsim.training.native import NativeConvolution, instruction_sets

pytestmark = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")

ORDERS = {
    "channels first": lambda x: x,
    "channels last": to_channels_last,
    "with gaps": lambda x: torch.cat([x, x * torch.nan], 3)[..., : x.shape[3]],
}


def layers_of(*parts):
    module = nn.Sequential(*parts, nn.Flatten())
    named = dict(module.named_parameters())
    layout = Layout(tuple(named), tuple(tuple(each.shape) for each in named.values()), torch.float32)
    return NativeConvolution.put_into(manual_layers(module, layout, (1, 1, 1)))[:-1]


def by_layer(parts, x, slope):
    (layer,) = layers_of(*parts)
    views = {name: each.detach() for name, each in nn.Sequential(*parts).named_parameters()}
    writer = GradientWriter({name: torch.full_like(each, torch.nan) for name, each in views.items()}, 0.0, 1.0)
    output, saved = layer.forward(views, x, None)
    return [output, layer.backward(views, saved, slope.clone(), writer, True), *writer.views.values()]


def by_autograd(parts, x, slope):
    module, x = nn.Sequential(*parts), x.clone().requires_grad_()
    output = module(x)
    return [output.detach(), *torch.autograd.grad(output, [x, *module.parameters()], slope)]


def pairs(low, high):
    return st.tuples(st.integers(low, high), st.integers(low, high))


@settings(max_examples=150, deadline=None, derandomize=True)
@given(
    size=st.integers(1, 3), channels=st.sampled_from([1, 2, 3, 6, 8, 17, 64, 65]), outputs=st.integers(1, 60),
    kernel=pairs(1, 5), padding=pairs(0, 3), more=pairs(1, 7), bias=st.booleans(), relu_first=st.booleans(),
    orders=st.tuples(*[st.sampled_from(list(ORDERS))] * 2),
)  # fmt: skip
def test_a_layer_equals_autograd(size, channels, outputs, kernel, padding, more, bias, relu_first, orders):
    """Small whole numbers have no rounding errors, and many pixels of a window are equal or zero."""
    torch.manual_seed(outputs)
    convolution = nn.Conv2d(channels, outputs, kernel, padding=padding, bias=bias)
    for each in convolution.parameters():
        each.data.random_(-1, 2)
    parts = [convolution, *[nn.ReLU(), nn.MaxPool2d(2)][:: 1 if relu_first else -1]]
    sides = [max(1, extent + added - 2 * pad) for extent, added, pad in zip(kernel, more, padding, strict=True)]
    x = torch.empty(size, channels, *sides).random_(-1, 2)
    slope = torch.empty(nn.Sequential(*parts)(x).shape).random_(-3, 4)
    found = by_layer(parts, ORDERS[orders[0]](x), ORDERS[orders[1]](slope))
    torch.testing.assert_close(found, by_autograd(parts, x, slope), rtol=0, atol=0)


@pytest.mark.skipif(len(instruction_sets()) < 2, reason="the processor has only one instruction set")
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("channels", "outputs", "width"), [(3, 6, 32), (6, 16, 14), (1, 20, 9), (5, 56, 11)])
def test_all_instruction_sets_give_the_same_bits(monkeypatch, order, channels, outputs, width):
    torch.manual_seed(0)
    parts = [nn.Conv2d(channels, outputs, 5, padding=(1, 0)), nn.ReLU(), nn.MaxPool2d(2)]
    x = ORDERS[order](torch.randn(3, channels, 13, width))
    slope = torch.randn(nn.Sequential(*parts)(x).shape)
    found = []
    for name in instruction_sets():
        monkeypatch.setattr("fedsim.training.native.convolution.instruction_sets", lambda name=name: (name,))
        found.append(by_layer(parts, x, slope))
    torch.testing.assert_close(found[0], found[1], rtol=0, atol=0)
    torch.testing.assert_close(found[0], by_autograd(parts, x, slope), rtol=1e-4, atol=1e-4)


def test_a_first_layer_that_torch_computes_gets_the_channels_last(monkeypatch):
    """Torch's last bits depend on the order."""
    parts = [nn.Conv2d(65, 4, 3), nn.ReLU(), nn.MaxPool2d(2)]
    (layer,) = layers_of(*parts)
    given, conv2d = [], torch.conv2d
    monkeypatch.setattr(torch, "conv2d", lambda x, *others: given.append(x) or conv2d(x, *others))
    layer.forward(dict(nn.Sequential(*parts).named_parameters()), layer.arranged(torch.ones(2, 65, 4, 4)), None)
    assert [each.stride(1) for each in given] == [1]


@pytest.mark.parametrize("pixel", range(4))
def test_a_pixel_that_is_not_a_number_is_not_pooled_away(pixel):
    x = torch.ones(1, 1, 2, 2)
    x.view(-1)[pixel] = torch.nan
    output, _, weight, _ = by_layer([nn.Conv2d(1, 3, 1), nn.ReLU(), nn.MaxPool2d(2)], x, torch.ones(1, 3, 1, 1))
    assert output.isnan().all()
    assert weight.isnan().all()


@pytest.mark.parametrize("shape", [(1, 3, 8, 8), (1, 2, 3, 3)])
def test_images_that_do_not_fit_raise_the_error_of_torch(shape):
    with pytest.raises(RuntimeError, match=r"channels|too small"):
        by_layer([nn.Conv2d(2, 3, 3), nn.ReLU(), nn.MaxPool2d(2)], torch.ones(shape), torch.ones(1))


@pytest.mark.parametrize(
    ("convolution", "activation", "pooling"),
    [
        ({"stride": (1, 2)}, nn.ReLU, {}),
        ({"dilation": 2}, nn.ReLU, {}),
        ({"groups": 2}, nn.ReLU, {}),
        ({}, nn.Tanh, {}),
        ({}, nn.ReLU, {"kernel_size": (2, 3), "stride": 2}),
        ({}, nn.ReLU, {"stride": 1}),
        ({}, nn.ReLU, {"padding": 1}),
        ({}, nn.ReLU, {"dilation": 2}),
        ({}, nn.ReLU, {"ceil_mode": True}),
    ],
)
def test_other_layers_stay_with_torch(convolution, activation, pooling):
    parts = nn.Conv2d(2, 2, 3, **convolution), activation(), nn.MaxPool2d(**{"kernel_size": 2, **pooling})
    assert len(layers_of(*parts)) == 3


@pytest.mark.parametrize("model", [LeNet, Cnn])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_task_gives_the_update_of_torch(model, momentum):
    problem = prepared(model(), (3, 16, 18), 12)
    rule = LocalSGD(lr=0.1, batch_size=5, momentum=momentum)
    trainer = trainer_for(problem, {"train": rule}, Randomness(SEED))
    assert "convolutions in C" in trainer.how_trained
    update = trainer.train(tasks(problem, 3, lr=0.1))[0].payload["delta"]
    torch.testing.assert_close(update, deltas(problem, rule, 3)[0], rtol=0, atol=1e-5)
