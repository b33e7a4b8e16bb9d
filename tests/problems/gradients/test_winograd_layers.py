"""Which calls of ``conv2d`` go to Winograd's algorithm. Torch stands in for the kernel."""

import pytest
import torch

from fedsim.problems.gradients.winograd import WinogradCall


def is_taken(images=(2, 64, 16, 16), weight=(64, 64, 3, 3), **options):
    """Return whether the kernel gets a convolution, and check its outputs, which are exact for small integers."""
    calls = []

    def convolve(images, weight, bias, padding):
        calls.append(padding)
        return torch.conv2d(images, weight, bias, padding=padding)

    generator = torch.Generator().manual_seed(0)
    tensors = [torch.randint(-2, 3, shape, generator=generator).double() for shape in (images, weight, weight[:1])]
    with WinogradCall(convolve=convolve, converts_all=False).computing():
        outputs = torch.conv2d(*tensors, **options)
    assert outputs.equal(torch.conv2d(*tensors, **options))
    return bool(calls)


@pytest.mark.parametrize(
    "options", [{}, {"stride": [1], "dilation": (1, 1)}, *({"padding": each} for each in ("same", "valid", (2, 0)))]
)
def test_a_plain_3x3_convolution_is_taken(options):
    assert is_taken(**options)


@pytest.mark.parametrize(
    "options",
    [
        *({name: value} for name in ("dilation", "stride") for value in (2, (1, 2), (2, 1))),
        {"dilation": 2, "stride": 2},
        {"groups": 2, "images": (2, 128, 16, 16)},
        {"weight": (64, 64, 3, 1)},
        {"weight": (64, 64, 1, 3)},
        {"images": (64, 16, 16)},
    ],
    ids=str,
)
def test_any_other_convolution_is_left_to_torch(options):
    assert not is_taken(**options)


@pytest.mark.parametrize(
    ("images", "outputs", "padding", "expected"),
    [
        ((2, 64, 8, 8), 64, 1, True),  # 64 channels and 128 pixels
        ((2, 63, 8, 8), 64, 1, False),
        ((2, 64, 8, 8), 63, 1, False),
        ((2, 64, 9, 10), 64, 0, False),
        ((2, 64, 10, 9), 64, 0, False),
        ((2, 64, 7, 8), 64, 1, False),
        ((2, 64, 8, 7), 64, 1, False),
        ((16, 64, 2, 4), 64, 1, True),  # half of a tile
        ((16, 64, 4, 2), 64, 1, True),
        ((16, 64, 3, 5), 64, 1, False),
        ((16, 64, 5, 3), 64, 1, False),
        ((32, 256, 2, 2), 256, 1, True),  # a quarter of a tile
        ((32, 256, 2, 2), 255, 1, False),
        ((2, 64, 1, 1), 64, 1, True),  # only the middle weight
        ((1, 64, 1, 1), 64, 1, False),
        ((2, 64, 3, 3), 64, 0, False),
    ],
    ids=str,
)
def test_the_limits_stay_because_the_bits_of_stored_runs_depend_on_them(images, outputs, padding, expected):
    assert is_taken(images, (outputs, images[1], 3, 3), padding=padding) == expected
