"""Augmentation, a given mean and deviation, and image folders that are read in batches."""

from __future__ import annotations

import itertools
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, pad

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Embedded, Iid, ImageFolder
from fedsim.data.batching.augmentation import augmented
from fedsim.data.loading import load_and_hash
from fedsim.problems.models import Logistic

Image = pytest.importorskip("PIL.Image")

PIXELS = np.random.default_rng(0).integers(256, size=(30, 8, 16, 3), dtype=np.uint8)
LABELS = np.arange(30) % 2


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for at, pixels in enumerate(PIXELS):
        path = tmp_path / "pets" / ("cat", "dog")[at % 2] / f"{at:02}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels if at else pixels[..., 0]).save(path)  # the first image is grey
    return tmp_path / "pets"


@pytest.mark.parametrize(("names", "count"), [(["crop"], 15), (["flip"], 2), (["crop", "flip"], 30)])
def test_results_are_all_shifts_and_mirror_images_and_masks_follow(names: list[str], count: int) -> None:
    mask = torch.arange(1, 8 * 16 + 1).view(8, 16)
    padded = pad(mask, (2, 2, 1, 1))
    shifts = itertools.product(range(3), range(5)) if "crop" in names else [(1, 2)]
    allowed = [padded[top : top + 8, left : left + 16] for top, left in shifts]
    allowed += [each.flip(1) for each in allowed] if "flip" in names else []
    images, masks = augmented(mask.float().expand(500, 3, 8, 16), mask.expand(500, 8, 16), names, 1)
    assert len(allowed) == count
    assert images[:, 2].unique(dim=0).equal(torch.stack(allowed).float().unique(dim=0))
    assert masks.equal(images[:, 0].long().masked_fill(images[:, 0] == 0, -100))


@pytest.mark.parametrize("names", [["crop"], ["flip"], ["crop", "flip"]])
@pytest.mark.parametrize("shape", [(3, 32, 32), (1, 24, 41), (2, 400, 1)])
def test_large_images_change_as_integer_masks_do(names: list[str], shape: tuple[int, ...]) -> None:
    """Large images of floats are cut one by one, and integers by one gather, as all batches on a GPU."""
    masks = torch.arange(1, 40 * math.prod(shape) + 1).view(40, *shape)
    for images in (masks.float(), masks.float().contiguous(memory_format=torch.channels_last)):
        found, expected = augmented(images, masks, names, 3)
        assert found.equal(expected.clamp(min=0).float())
        assert found.is_contiguous()
        assert images.equal(masks.float())
    assert augmented(masks.float().requires_grad_(), masks, names, 3)[0].requires_grad


def test_only_training_is_augmented_and_no_engine_skips_it() -> None:
    plain, problem = (
        fedsim.Classification(Dataset.from_arrays(PIXELS, LABELS, augment=each), Logistic(), Iid())
        for each in (None, ["crop", "flip"])
    )
    for each in (plain, problem):
        each.prepare(2, Randomness(0))
    x, batch = plain.initial(), torch.arange(6)
    assert problem.evaluate(x) == plain.evaluate(x)
    assert problem.data_sha256() != plain.data_sha256()
    assert (problem.chain(), problem.stackable_module()) == (None, None)
    first, again, other = (problem.batch_of(0, batch, seed) for seed in (1, 1, 2))
    assert first.inputs.equal(again.inputs)
    assert not first.inputs.equal(other.inputs)
    module = problem.module_at(x)
    expected = torch.autograd.grad(cross_entropy(module(first.inputs), first.targets), list(module.parameters()))
    torch.testing.assert_close(problem.gradient(x, 0, batch, 1), nn.utils.parameters_to_vector(expected))


def test_a_given_mean_and_deviation() -> None:
    mean, std = [0.4, 0.5, 0.6], [0.1, 0.2, 0.3]
    expected = torch.from_numpy((PIXELS / 255 - mean) / std).movedim(-1, 1).float()
    arrays = PIXELS, LABELS, PIXELS, LABELS
    for data in (
        Dataset.from_arrays(*arrays, mean=mean, std=std),
        Dataset.from_arrays(*arrays).with_scaling(mean, std),
    ):
        torch.testing.assert_close(data.test_x, expected)
        assert data.pooled_statistics == ()
    lazy = Dataset.from_examples(*[list(zip(PIXELS, LABELS, strict=True))] * 2, mean=mean, std=std)
    torch.testing.assert_close(lazy.test_x.read(torch.arange(30))[0], expected)
    assert [each.item() for each in Embedded(mean=0, std=1).load().train_x.aminmax()] == pytest.approx([0, 1], abs=1e-6)


@pytest.mark.parametrize("options", [{}, {"size": 4}, {"mean": 0.5, "std": [0.1, 0.2, 0.3]}])
def test_a_lazy_folder_has_the_values_of_one_in_memory(folder: Path, options: dict[str, Any]) -> None:
    resident, lazy = (ImageFolder(str(folder), lazy=each, **options).load() for each in (False, True))
    for part in ("train", "test"):
        examples = getattr(lazy, f"{part}_x")
        inputs, labels = examples.read(torch.arange(len(examples)))
        assert inputs.equal(getattr(resident, f"{part}_x"))
        assert labels.equal(getattr(resident, f"{part}_y"))
    assert (lazy.label_names, lazy.pooled_statistics) == (resident.label_names, resident.pooled_statistics)


def test_the_fingerprint_of_a_lazy_folder_is_that_of_its_files(folder: Path) -> None:
    def sha256(path: Path) -> str:
        return load_and_hash(ImageFolder(str(path), lazy=True, mean=0, std=1))[1]

    before, moved = sha256(folder), folder.rename(folder.with_name("moved"))
    assert sha256(moved) == before
    Image.fromarray(PIXELS[0]).save(moved / "dog" / "29.png")
    assert sha256(moved) != before
    Image.fromarray(PIXELS[0, :4]).save(moved / "dog" / "29.png")
    with pytest.raises(ConfigError, match="give one size"):
        sha256(moved)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Embedded(augment=["crop", "flop"]), "augment=flop"),
        (lambda: Embedded(mean=0.5), "std=null: mean and std belong together"),
        (lambda: Embedded(mean=125, std=60), "mean=125"),
        (lambda: Embedded(mean=[0.5] * 3, std=1).load(), "one for each of 1 channels"),
        (lambda: Dataset.from_arrays(np.eye(30), LABELS, augment=["flip"]), "needs images"),
        (lambda: Dataset.from_arrays(np.eye(30), LABELS, mean=0, std=1), "needs data.scaling=images"),
        (lambda: fedsim.LogisticRegression(Embedded("flip")).prepare(2, Randomness(0)), "has no effect"),
    ],
)
def test_wrong_settings_get_one_line(make: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        make()
