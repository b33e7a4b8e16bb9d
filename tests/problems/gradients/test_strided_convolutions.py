"""Strided 1x1 convolutions of few channels never get images with the channels last, for which torch damages memory."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Iid
from fedsim.problems.manual_layers import layers


@pytest.mark.parametrize(
    ("channels", "kernel", "stride", "is_safe"),
    [(1, 1, 2, False), (3, 1, (1, 2), False), (7, 1, 3, False), (16, 1, 2, True), (3, 1, 1, True), (3, 3, 2, True)],
)
def test_only_safe_convolutions_get_the_channels_last(
    channels: int, kernel: int, stride: Any, is_safe: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    x, y = torch.randn(4, 6, 6, 3).movedim(-1, 1), torch.arange(4) % 2
    body = nn.Sequential(nn.Conv2d(3, channels, 1), nn.Conv2d(channels, 4, kernel, stride), nn.Flatten())
    module = nn.Sequential(body, nn.Linear(body(x.contiguous()).shape[1], 2))
    problem = fedsim.Classification(fedsim.Dataset(x, y, x, y, 2), module, Iid(), validation=0)
    problem.prepare(1, Randomness(0))
    converted, convert = [], layers.to_channels_last
    monkeypatch.setattr(layers, "to_channels_last", lambda images: converted.append(images) or convert(images))
    gradient = problem.gradient(problem.initial(), 0, None, 0)
    assert bool(converted) == is_safe
    assert problem.examples(0)[0].is_contiguous()
    expected = torch.autograd.grad(cross_entropy(module(x.contiguous()), y), list(module.parameters()))
    torch.testing.assert_close(gradient, torch.cat([each.flatten() for each in expected]))
