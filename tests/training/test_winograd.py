"""Winograd's algorithm for one layer, against torch's convolution in float64."""

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch.autograd import forward_ad
from torch.utils.flop_counter import FlopCounterMode

from fedsim.training.native import instruction_sets, winograd
from fedsim.training.native.winograd import convolve

pytestmark = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")

SAME = (1, 1)


def layer(examples=2, inputs=5, outputs=3, height=6, width=7):
    generator = torch.Generator().manual_seed(0)
    shapes = (examples, inputs, height, width), (outputs, inputs, 3, 3), (outputs,)
    return [torch.randn(shape, generator=generator).requires_grad_() for shape in shapes]


def exact(images, weight, bias, padding):
    return torch.conv2d(images.double(), weight.double(), None if bias is None else bias.double(), padding=padding)


def results(function, tensors, padding=SAME):
    outputs = function(*tensors, padding)
    gradient = torch.randn(outputs.shape, generator=torch.Generator().manual_seed(1)).to(outputs.dtype)
    trained = [each for each in tensors if each is not None and each.requires_grad]
    return outputs, *torch.autograd.grad(outputs, trained, gradient)


def assert_close(found, expected):
    for one, other in zip(found, expected, strict=True):
        assert one.shape == other.shape
        assert (one - other).norm() <= 2e-5 * other.norm()


channels, sides, paddings = st.integers(1, 70), st.integers(1, 11), st.integers(0, 3)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.integers(1, 3), channels, channels, sides, sides, st.tuples(paddings, paddings))
@example(1, 17, 33, 1, 1, SAME)
@example(2, 17, 33, 3, 3, (0, 0))
@example(7, 65, 67, 9, 9, SAME)  # several chunks, which share their filters
@example(131, 131, 129, 2, 1, SAME)  # several chunks, which transform them again
def test_outputs_and_gradients_are_those_of_float64(examples, inputs, outputs, height, width, padding):
    tensors = layer(examples, inputs, outputs, max(height, 3 - 2 * padding[0]), max(width, 3 - 2 * padding[1]))
    assert_close(results(convolve, tensors, padding), results(exact, tensors, padding))


@pytest.mark.parametrize(("width", "side"), [(512, 4), (256, 8), (128, 16), (64, 32)])
def test_the_layers_of_resnet_are_as_exact_after_a_relu(width, side):
    images, weight, _ = layer(32, width, width, side, side)
    tensors = images.relu(), weight, None
    assert_close(results(convolve, tensors), results(exact, tensors))


@pytest.mark.parametrize("frozen", range(3))
def test_tensors_may_be_strided_or_frozen(frozen):
    images, weight, bias = layer(outputs=6)
    tensors = [images.mT, weight[::2].mT, bias[::2]]
    tensors[frozen] = tensors[frozen].detach()
    assert_close(results(convolve, tensors), results(exact, tensors))


def test_all_instruction_sets_give_the_same_bits(monkeypatch):
    tensors = layer(7, 65, 83, 9, 9)
    expected = results(convolve, tensors)
    monkeypatch.setattr(winograd, "instruction_sets", lambda: instruction_sets()[-1:])
    assert all(map(torch.equal, results(convolve, tensors), expected))


def test_second_derivatives_and_batched_gradients_are_right():
    def derivatives(function):
        tensors = layer()
        outputs = function(*tensors, SAME)
        several = torch.stack([outputs, outputs.cos()]).detach()
        batched = torch.autograd.grad(outputs, tensors, several, retain_graph=True, is_grads_batched=True)
        first = torch.autograd.grad(outputs.square().sum(), tensors, create_graph=True)
        return *batched, *torch.autograd.grad(sum(each.square().sum() for each in first), tensors)

    assert_close(derivatives(convolve), derivatives(exact))


def test_torch_gets_other_tensors_and_wrong_sizes():
    images, weight, bias = layer()
    for other in (images.double(), images.to("meta"), images.to_sparse(), images[0], images[:0], images[:, 1:]):
        assert convolve(other, weight, bias, SAME) is None
    assert convolve(images, weight, bias[1:], SAME) is None
    assert convolve(images, weight, bias, (-1, 1)) is None
    assert convolve(images[:, :, :2], weight, bias, (0, 0)) is None


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_torch_computes_under_its_transforms():
    images, weight, bias = (each.detach() for each in layer())
    answers = []

    def attempt(given):
        answers.append(convolve(given, weight, bias, SAME))
        return given + 1

    for context in (torch.autocast("cpu"), FlopCounterMode(display=False)):
        with context:
            attempt(images)
    with forward_ad.dual_level():
        attempt(forward_ad.make_dual(images, images))
    torch.vmap(attempt)(images[None])
    if can_trace := hasattr(torch.jit, "trace"):  # torch 2.16 has removed it
        torch.jit.trace(attempt, images, check_trace=False)
    torch.compile(attempt, backend="eager")(images)
    assert answers == [None] * (5 + can_trace)
