"""Folders of images and files of arrays, as people save them."""

from __future__ import annotations

import io
import warnings
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, ImageFolder, NpzFile
from fedsim.data.files import read_images
from fedsim.data.loading import load_and_hash

PIXELS = np.random.default_rng(0).integers(0, 256, (10, 6, 4), dtype=np.uint8)


def save(root: Path, *folders: str, suffix: str = "png") -> Path:
    """Write five images to each folder."""
    for number, folder in enumerate(folders):
        (root / folder).mkdir(parents=True, exist_ok=True)
        for at in range(5):
            Image.fromarray(PIXELS[5 * (number % 2) + at]).save(root / folder / f"{at}.{suffix}")
    return root


def save_all(root: Path, images: list[Image.Image], suffix: str = "png", **options: Any) -> str:
    for at, image in enumerate(images):
        (root / "ab"[at // 5]).mkdir(parents=True, exist_ok=True)
        image.save(root / "ab"[at // 5] / f"{at}.{suffix}", **options)
    return str(root)


def inputs(data: Dataset) -> torch.Tensor:
    parts: Any = data.train_x, data.test_x
    return torch.cat([each.read(torch.arange(len(each)))[0] if data.is_lazy else each for each in parts])


def tags(orientation: int) -> Image.Exif:
    exif = Image.Exif()
    exif[274] = orientation
    return exif


@pytest.mark.parametrize("suffix", ["jpg", "png", "webp", "tiff"])
def test_photos_are_turned_as_pillow_shows_them(tmp_path: Path, suffix: str) -> None:
    for orientation in range(1, 9):
        path = tmp_path / f"{orientation}.{suffix}"
        Image.fromarray(PIXELS[0, :4]).convert("RGB").save(path, exif=tags(orientation))
        with Image.open(path) as file:
            shown = np.asarray(ImageOps.exif_transpose(file))
        assert np.array_equal(read_images([path], None)[0], np.moveaxis(shown, -1, 0)), orientation


def drawing(ink: int, at: int) -> Image.Image:
    return Image.fromarray(np.dstack([np.full_like(PIXELS[at], ink), PIXELS[at]]))


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (lambda at: Image.fromarray(np.rot90(PIXELS[at])), {"exif": tags(6)}),
        (lambda at: ImageOps.invert(Image.fromarray(255 - PIXELS[at])), {"exif": tags(0)}),
        (lambda at: drawing(255, at), {}),
        (lambda at: Image.fromarray(np.dstack([0 * PIXELS[at], 255 - PIXELS[at]])), {}),
        (lambda at: Image.fromarray(257 * PIXELS[at].astype(np.uint16)), {}),
        (lambda at: Image.fromarray(30_000 + PIXELS[at].astype(np.uint16)), {}),
        (lambda at: Image.fromarray(PIXELS[at].astype(np.uint16)), {"suffix": "pgm"}),
        (lambda at: Image.fromarray(8 * PIXELS[at].astype(np.float32) - 1000), {"suffix": "tiff"}),
        (lambda at: Image.fromarray(PIXELS[at]), {"suffix": "tga"}),
        (lambda at: Image.fromarray(PIXELS[at]), {"suffix": "scan", "format": "png"}),
    ],
    ids=["turned", "no tag", "white ink", "black ink", "16 bits", "narrow", "dark", "measured", "tga", "no suffix"],
)
def test_every_form_of_an_image_gives_the_same_inputs(tmp_path: Path, make: Any, options: Any, lazy: bool) -> None:
    data = ImageFolder(save_all(tmp_path, [make(at) for at in range(10)], **options), lazy=lazy).load()
    torch.testing.assert_close(inputs(data), inputs(Dataset.from_arrays(PIXELS, np.arange(10) // 5)), atol=1e-3, rtol=0)


def test_a_transparent_colour_of_a_palette_is_white(tmp_path: Path) -> None:
    image = Image.fromarray(np.eye(2, dtype=np.uint8)).convert("P")
    image.putpalette([0, 0, 0, 9, 8, 7])
    image.save(tmp_path / "a.gif", transparency=0)
    assert read_images([tmp_path / "a.gif"], None)[0, :, 0].tolist() == [[9, 255], [8, 255], [7, 255]]


def test_only_large_photos_are_decoded_at_reduced_size(tmp_path: Path) -> None:
    for name, size in (("small", (640, 480)), ("large", (2000, 1200))):
        Image.fromarray(PIXELS[0]).resize(size).save(path := tmp_path / f"{name}.jpg")
        with Image.open(path) as file:
            error = np.abs(read_images([path], [16, 16])[0, 0].astype(int) - np.asarray(file.resize((16, 16)))).max()
        assert error == 0 if name == "small" else 0 < error <= 3


@pytest.mark.parametrize(
    ("folders", "counts", "note"),
    [
        (["cat", "dog/2023/may"], (8, 2), ""),
        (["cat", "dog", ".thumbnails", "__MACOSX/cat", "cat/.ipynb_checkpoints"], (8, 2), ""),
        (["train/cat", "train/dog", "val/cat", "val/dog"], (10, 10), ""),
        (["Training/cat", "Training/dog", "Test/dog"], (10, 5), ""),
        (["cat/train", "dog/train", "cat/test"], (10, 5), ""),
        (["train/cat", "train/dog", "test/cat", "valid/dog"], (10, 5), "valid/dog/2.png and 2 more: there is a"),
        (["train/cat", "train/dog", "test"], (8, 2), "in no folder of a class"),
        (["train/cat", "train/dog", "extra/cat"], (8, 2), "in none of the folders"),
    ],
)
def test_layouts(tmp_path: Path, folders: list[str], counts: tuple[int, int], note: str) -> None:
    for lazy in (False, True):
        data = ImageFolder(str(save(tmp_path, *folders)), lazy=lazy).load()
        assert ((len(data.train_y), len(data.test_y)), data.label_names) == (counts, ("cat", "dog"))
        assert note in data.notes[0] if note else not data.notes


def test_names_of_parts_may_be_classes_or_lie_within_clients(tmp_path: Path) -> None:
    assert ImageFolder(str(save(tmp_path / "a", "bus", "train"))).load().label_names == ("bus", "train")
    root = save(tmp_path / "b", "anna/train/cat", "ben/train/dog", "anna/test/dog")
    data = ImageFolder(str(root), clients=True).load()
    assert (data.client_names, data.label_names, data.test_y.tolist()) == (("anna", "ben"), ("cat", "dog"), [1] * 5)


def test_folders_that_are_no_classes_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match="holds only the folder pets, which would be the only class"):
        ImageFolder(str(save(tmp_path / "a", "pets/cat", "pets/dog"))).load()
    ImageFolder(str(save(tmp_path / "b", "anna/cat", "ben/cat"))).load()
    assert "add data.clients=true" in caplog.text


def test_other_files_are_named_and_links_end(tmp_path: Path) -> None:
    save(tmp_path, "cat", "dog", "dog/" + "deep/" * 40)
    (tmp_path / "cat/._0.png").write_bytes(bytes([0, 5, 22, 7]))
    (tmp_path / "cat/again").symlink_to(tmp_path)
    Image.fromarray(PIXELS[0]).save(tmp_path / "cat/program.eps")
    data = ImageFolder(str(tmp_path)).load()
    assert len(data.train_y) + len(data.test_y) == 10
    assert [note[:22] for note in data.notes] == ["left out cat/again, do", "left out cat/program.e"]


@pytest.mark.parametrize("lazy", [False, True])
def test_a_given_encoding_fixes_size_channels_scaling_and_classes(tmp_path: Path, lazy: bool) -> None:
    whole = ImageFolder(str(save(tmp_path / "all", "cat", "dog"))).load()
    (tmp_path / "part/dog").mkdir(parents=True)
    for at in range(5):
        Image.fromarray(PIXELS[5 + at]).convert("RGB").save(tmp_path / f"part/dog/{at}.png")
    part = ImageFolder(str(tmp_path / "part"), lazy=lazy).load(whole.encoding)
    assert part.train_y.tolist() == [1] * 4
    ((mean, deviation),) = whole.moments or ()
    expected = (torch.from_numpy(PIXELS[5:]) / 255 - mean) / deviation
    torch.testing.assert_close(inputs(part).sum(0)[0], expected.sum(0))


X, Y = np.arange(40, dtype=np.float32).reshape(20, 2), np.arange(20) % 2


@pytest.mark.parametrize(
    "names",
    [
        "train_images train_labels test_images test_labels",
        "X_train Y_train X_test Y_test",
        "trainX trainY testX testY",
        "x_train y_train x_val y_val",
        "x y x_test y_test",
    ],
)
def test_names_of_arrays(tmp_path: Path, names: str) -> None:
    np.savez(tmp_path / "a.npz", **dict(zip(names.split(), (X, Y[:, None], X[:4], Y[:4, None]), strict=True)))
    expected = load_and_hash(Dataset.from_arrays(X, Y, X[:4], Y[:4]))[1]
    assert load_and_hash(NpzFile(str(tmp_path / "a.npz")))[1] == expected


def test_other_arrays_are_named(tmp_path: Path) -> None:
    path = tmp_path / "a.npz"
    np.savez(path, x_train=X, y_train=Y, x_val=X[:2], y_val=Y[:2], labels=["no", "yes"])
    data = NpzFile(str(path)).load()
    assert (len(data.test_y), data.notes[-1][:16]) == (2, "left out labels:")
    np.savez(path, train_images=X, train_labels=np.ones((20, 3)))
    with pytest.raises(ConfigError, match=r"add problem\.targets=multilabel"):
        NpzFile(str(path)).load()


def test_data_beyond_the_memory_are_rejected_before_they_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.data.limits.memory_limit", lambda: 1e8)
    with pytest.raises(ConfigError, match=r"10 images of 2000 by 2000 pixels need at least 0\.2 GB .* data\.lazy=true"):
        ImageFolder(str(save(tmp_path, "cat", "dog")), size=2000).load()
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": "<f8", "fortran_order": False, "shape": (2**50, 2)})
    with zipfile.ZipFile(tmp_path / "a.npz", "w") as archive:
        for name in "xy":
            archive.writestr(f"{name}.npy", header.getvalue())
    with pytest.raises(ConfigError, match="cannot be read as an npz file"):
        NpzFile(str(tmp_path / "a.npz")).load()
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 10)
    with pytest.raises(ConfigError, match="has more than 20 pixels"):
        ImageFolder(str(tmp_path)).load()


def test_reading_hides_the_warnings_of_pillow_and_repeats_no_others(tmp_path: Path, monkeypatch) -> None:
    examples = ImageFolder(str(save(tmp_path, "cat", "dog")), lazy=True).load().train_x
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 20)  # Pillow warns of more
    with warnings.catch_warnings(record=True, action="default") as shown:
        filters = list(warnings.filters)
        for row in range(3):
            examples.read(torch.tensor([row]))
            warnings.warn("of a step", stacklevel=1)
        assert warnings.filters == filters
    assert [str(each.message) for each in shown] == ["of a step"]
