"""Data from a folder of images."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.checks import check_bool, check_choice, check_int, check_path
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.dataset import SCALINGS, Dataset
from fedsim.data.files.reading import unreadable
from fedsim.data.image_source import ImageSource
from fedsim.data.scaling import Bytes, Moments, moments_of_counts

if TYPE_CHECKING:
    pass

IMAGE_SUFFIXES = (".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")

GREY_MODES = ("1", "L", "LA")
"""Pillow's names for images without colours."""


class ImageFolder(ImageSource):
    """Images in one folder per class, such as ``cats/1.png`` and ``dogs/1.jpg``.

    All images get one channel if all are grey, otherwise three channels. Transparency is ignored. The classes are
    numbered in the sorted order of their folders' names.

    Args:
        path: the folder that contains the folders of the classes. It may instead contain the folders ``train`` and
            ``test``, each with one folder per class.
        size: height and width in pixels to which images are resized, one number or two; None if all images have the
            same size.
        clients: whether there is one folder per natural client around the folders of classes, such as
            ``anna/cats/1.png``.
        scaling: ``images`` standardises each channel, ``none`` keeps the values 0 to 255: see
            :meth:`fedsim.Dataset.from_arrays`.
        lazy: whether an image is read each time that its batch is due, so that memory does not grow with the number of
            images. Otherwise all images are kept in memory, which is faster.

    Raises:
        ConfigError: if there is no such folder; from :meth:`load` if an image cannot be read.
    """

    lazy = False
    package = "pillow"
    """The package that reads images; runs record its version."""

    def __init__(
        self,
        path: str | None = None,
        size: list[int] | int | None = None,
        clients: bool = False,
        scaling: str = "images",
        augment: list[str] | str | None = None,
        mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
        lazy: bool = False,
    ) -> None:
        super().__init__(augment, mean, std)
        if path is None:
            raise ConfigError("path=null: give the folder that holds a folder of images for each class")
        self.path = str(check_path("path", path))
        if not Path(self.path).is_dir():
            raise ConfigError(f"path={self.path}: no such folder")
        self.size = check_size(size)
        self.clients = check_bool("clients", clients)
        self.scaling = check_choice("scaling", scaling, SCALINGS)
        self.lazy = check_bool("lazy", lazy)
        if self.lazy and scaling != "images":
            raise ConfigError(
                f"scaling={scaling}: must be images with lazy=true; mean=0 and std=1 give values in 0 to 1"
            )

    def load(self) -> Dataset:
        """Read the images, in the sorted order of their paths."""
        root, name = Path(self.path), f"data.path={self.path}"
        folders = [root / "train", root / "test"] if (root / "train").is_dir() else [root]
        # The paths of the training images, then those of the test images if there are any.
        parts = [self._image_paths(folder) for folder in folders if folder.is_dir()]
        clients = _folder_names([path.parent for path in parts[0]]) if self.clients else None
        if self.lazy:
            return self._load_lazily(parts, clients, name)
        # All parts are read together, because all images must have the same size and number of channels.
        images = read_images([path for paths in parts for path in paths], self.size)
        train_count = len(parts[0])
        arrays: list[Any] = [images[:train_count], _folder_names(parts[0])]
        if len(parts) > 1:
            arrays += [images[train_count:], _folder_names(parts[1])]
        return self._from_arrays(*arrays, clients=clients, scaling=self.scaling, name=name)

    def _load_lazily(self, parts: list[list[Path]], clients: list[str] | None, name: str) -> Dataset:
        """Return a data set that keeps only the paths, and whose batches have the values that :meth:`load` keeps."""
        channels, sha256 = _channels_and_sha256([path for paths in parts for path in paths], self.size)
        files = [ImageFiles(paths, self.size, channels) for paths in parts]
        labels = [_folder_names(paths) for paths in parts]
        data = Dataset.from_examples(
            *files, labels=labels if len(parts) > 1 else labels[0], clients=clients, fingerprint=sha256, name=name,
            augment=self.augment, mean=self.mean, std=self.std,
        )  # fmt: skip
        if self.mean is not None:
            return data
        examples: Any = data.train_x
        return data.with_moments(files[0].moments(examples.rows.tolist()), pooled=True)

    def _image_paths(self, folder: Path) -> list[Path]:
        """Return the sorted paths of all images in the folders of classes, and reject a folder without images."""
        paths = sorted(folder.glob("*/*/*" if self.clients else "*/*"))
        images = [each for each in paths if each.suffix.lower() in IMAGE_SUFFIXES]
        if not images:
            wanted = "CLIENT/CLASS/IMAGE.png" if self.clients else "CLASS/IMAGE.png"
            raise ConfigError(f"data.path={folder}: holds no images, must hold {wanted}")
        return images


class ImageFiles:
    """Files as a sequence of images ``[channels, height, width]`` of bytes, which are read on each access."""

    def __init__(self, paths: Sequence[Path], size: Sequence[int] | None, channels: int) -> None:
        # Absolute, because workers may have another working directory.
        self.paths, self.size, self.channels = [str(each.absolute()) for each in paths], size, channels

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, position: int) -> Bytes:
        image: Bytes = read_images([Path(self.paths[position])], self.size)[0]
        return np.repeat(image, self.channels // len(image), axis=0)

    def moments(self, positions: Sequence[int]) -> Moments:
        """Read some images, one at a time, and return the mean and deviation of each channel."""
        counts = np.zeros((self.channels, 256), dtype=np.int64)
        for position in positions:
            counts += [np.bincount(channel.reshape(-1), minlength=256) for channel in self[position]]
        return tuple(map(moments_of_counts, counts))


def _channels_and_sha256(paths: Sequence[Path], size: Sequence[int] | None) -> tuple[int, str]:
    """Return the number of channels that :func:`read_images` would give, and a hash of the files' bytes and ``size``.

    Only the headers are decoded, unless they show an error, which :func:`read_images` then reports.
    """
    first = read_images(paths[:1], size)  # reports if Pillow is missing
    from PIL import Image

    total, channels = hashlib.sha256(repr(size).encode()), 1
    for path in paths:
        try:
            total.update(hashlib.sha256(path.read_bytes()).digest())
            with Image.open(path) as file:
                channels = channels if file.mode in GREY_MODES else 3
                is_usual = file.mode[0] not in "IF" and (size is not None or file.size[::-1] == first.shape[2:])
        except Exception as error:  # a broken image may raise anything
            raise unreadable(path, "an image", error_text(error)) from None
        if not is_usual:
            read_images([paths[0], path], size)
    return channels, total.hexdigest()


def _folder_names(paths: Sequence[Path]) -> list[str]:
    """Return the name of the folder that contains each file or folder."""
    return [path.parent.name for path in paths]


def check_size(size: Any) -> list[int] | None:
    """Check the ``size`` of images, one number or two, and return height and width."""
    if size is None:
        return None
    sizes = list(size) if isinstance(size, (list, tuple)) else [size, size]
    if len(sizes) != 2:
        raise ConfigError(f"size={size}: must be one number, or height and width")
    return [check_int("size", each, minimum=1, maximum=10_000) for each in sizes]


def read_images(paths: Sequence[Path], size: Sequence[int] | None) -> Bytes:
    """Read images as ``[n, channels, height, width]``, with one channel if all images are grey, otherwise three.

    Args:
        paths: the files, in any format that Pillow reads.
        size: height and width in pixels to which images are resized; None if all images have the same size.

    Raises:
        ConfigError: for files that are no images of 8 bits per channel, and, without ``size``, for images of different
            sizes.
    """
    try:
        from PIL import Image
    except ImportError:
        raise ConfigError("data: images need the package Pillow: pip install pillow") from None
    images: list[Bytes] = []
    for path in paths:
        try:
            with Image.open(path) as file:
                if file.mode[0] in "IF":  # Pillow would cut the values off at 255
                    raise ValueError(f"more than 8 bits per channel, mode {file.mode}")
                image = file.convert("L" if file.mode in GREY_MODES else "RGB")
                images.append(np.asarray(image if size is None else image.resize((size[1], size[0]))))
        except Exception as error:  # a broken image may raise anything
            raise unreadable(path, "an image", error_text(error)) from None
        first, last = images[0].shape[:2], images[-1].shape[:2]
        if first != last:
            raise ConfigError(
                f"data.path={path}: is {last[0]} pixels high and {last[1]} wide, {paths[0]} {first[0]} and {first[1]}; "
                f"give one size, such as data.size={min(first)}"
            )
    if any(each.ndim == 3 for each in images):  # some images have colours, so grey images get three equal channels
        images = [each if each.ndim == 3 else np.repeat(each[:, :, None], 3, axis=2) for each in images]
    stacked = np.stack(images)
    return stacked[:, None] if stacked.ndim == 3 else np.ascontiguousarray(np.moveaxis(stacked, -1, 1))
