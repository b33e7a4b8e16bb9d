"""With mean 0 and deviation 1, every source of images gives its pixels in 0 to 1."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedsim.data.files import Femnist, Leaf
from fedsim.data.images import Embedded
from fedsim.data.packaged import Digits, Writers, writers

PIXELS = np.random.default_rng(0).integers(0, 256, (8, 28, 28), dtype=np.uint8)
LABELS = np.arange(8, dtype=np.uint8) % 2


def test_the_embedded_images_are_multiples_of_one_255th() -> None:
    x = 255 * Embedded(mean=0, std=1).load().test_x
    assert torch.allclose(x, x.round(), atol=1e-3)
    assert (x.round().min(), x.round().max()) == (0, 255)


def test_white_is_16_in_the_small_digits() -> None:
    data = Digits(mean=0, std=1).load()
    assert (16 * data.train_x).round(decimals=4).unique().tolist() == list(range(17))
    assert not data.pooled_statistics


def test_writers_without_a_style_keep_the_pixels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "read_mnist5k", lambda name: (PIXELS, LABELS, PIXELS, LABELS))
    data = Writers(2, strength=0, augment="crop", mean=0, std=1).load()
    assert np.allclose(data.train_x[:, 0], PIXELS / 255)
    assert (data.pooled_statistics, data.augment) == ((), ("crop",))


@pytest.mark.parametrize(("source", "settings"), [(Femnist, {}), (Leaf, {"shape": [28, 28]})])
def test_the_files_of_leaf_keep_their_pixels(source: Any, settings: dict[str, Any], tmp_path: Path) -> None:
    examples = {"x": (PIXELS.reshape(8, -1) / 255).tolist(), "y": LABELS.tolist()}
    for part in ("train", "test"):
        (tmp_path / part).mkdir()
        content = {"users": ["a"], "num_samples": [8], "user_data": {"a": examples}}
        (tmp_path / part / "all.json").write_text(json.dumps(content))
    data = source(str(tmp_path), **settings, augment="flip", mean=0, std=1).load()
    assert np.allclose(data.test_x[:, 0], PIXELS / 255)
    assert (data.pooled_statistics, data.augment) == ((), ("flip",))
