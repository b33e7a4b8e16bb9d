"""Reads many image files to one size and number of channels, all at once or each when it is used."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.files.pixels import Decoded, DecodingStep, decode, read_header
from fedsim.data.files.reading import unreadable
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.scaling import Moments, moments_of_counts


class ImageFiles:
    """Files as a sequence of images ``[channels, height, width]``, which are read on each access.

    Pixels are bytes, or float32 in which 1 is white if any image has more than 8 bits.

    Args:
        paths: the files. Images of Pillow are allowed, too, except for :meth:`survey`.
        size: height and width to which images are resized; None if all have the same size.
        channels: 1 or 3; None for 1 if all images are grey.
        as_stored: see :func:`~fedsim.data.files.pixels.decode`.
    """

    def __init__(
        self, paths: Sequence[Any], size: Sequence[int] | None, channels: int | None, as_stored: bool = False
    ) -> None:
        self.paths, self.size, self.channels, self.as_stored = list(paths), size, channels, as_stored
        self.has_floats = False

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, position: int) -> NDArray[Any]:
        return _converted(self._decode(position).pixels, self.channels or 1, self.has_floats)

    def _decode(self, position: int) -> Decoded:
        path = self.paths[position]
        return decode(Path(path) if isinstance(path, str) else path, self.size, self.as_stored, self.channels == 1)

    def read_all(self, steps: Counter[DecodingStep], name: str) -> NDArray[Any]:
        """Return all images, ``[n, channels, height, width]``.

        Args:
            steps: receives the number of images for which each step of decoding was taken.
            name: name of the data in error messages.

        Raises:
            ConfigError: if a file is no image, sizes differ, or the images do not fit into memory.
        """
        images: list[NDArray[Any]] = []
        channels = 0
        for position in range(len(self)):
            pixels, taken = self._decode(position)
            steps.update(taken)
            images.append(pixels)
            self._check_size(position, pixels.shape[1:], images[0].shape[1:])
            if len(pixels) > channels:
                channels = max(len(pixels), self.channels or 1)
                what = f"{len(self):,} images of {pixels.shape[1]} by {pixels.shape[2]} pixels"
                # A byte for each value, and its standardised float.
                needed = 5 * len(self) * channels * prod(pixels.shape[1:])
                check_fits(name, what, needed, "give a smaller data.size, or data.lazy=true")
        has_floats = any(each.dtype != np.uint8 for each in images)
        return np.stack([_converted(each, channels, has_floats) for each in images])

    def survey(self, steps: Counter[DecodingStep]) -> str:
        """Find the channels and the type of the pixels, and return a hash of the files and of how they are read.

        Only images that need more than plain decoding are decoded. Arguments and errors are as in :meth:`read_all`.
        """
        first = self._decode(0).pixels.shape[1:]
        total, channels = hashlib.sha256(repr(self.size and list(self.size)).encode()), 1
        for position, path in enumerate(self.paths):
            shape, is_plain = read_header(path, self.size)
            try:
                with open(path, "rb") as file:
                    total.update(hashlib.file_digest(file, "sha256").digest())
            except OSError as error:
                raise unreadable(path, "an image", error_text(error)) from None
            channels = max(channels, shape[0])
            if not is_plain or (self.size is None and shape[1:] != first):
                pixels, taken = self._decode(position)
                self._check_size(position, pixels.shape[1:], first)
                steps.update(taken)
                total.update("".join(each.name for each in taken).encode())
        self.channels, self.has_floats = self.channels or channels, bool(steps[DecodingStep.DEEP])
        # Absolute, because workers may have another working directory. Texts take less memory than paths.
        self.paths = [str(Path(each).absolute()) for each in self.paths]
        return total.hexdigest()

    def split(self, count: int) -> list[ImageFiles]:
        """Return the first ``count`` images and the others."""
        parts = [
            ImageFiles(paths, self.size, self.channels, self.as_stored)
            for paths in (self.paths[:count], self.paths[count:])
        ]
        for part in parts:
            part.has_floats = self.has_floats
        return parts

    def moments(self, positions: Sequence[int]) -> Moments:
        """Read some images, one at a time, and return the mean and deviation of each channel."""
        if self.has_floats:
            images = (self[position].astype(np.float64) for position in positions)
            means, variances = np.stack([(each.mean((1, 2)), each.var((1, 2))) for each in images], axis=1)
            deviations = np.sqrt(variances.mean(0) + means.var(0))
            return tuple(zip(means.mean(0).tolist(), deviations.tolist(), strict=True))
        counts = np.zeros((self.channels or 1, 256), dtype=np.int64)
        for position in positions:
            counts += [np.bincount(channel.reshape(-1), minlength=256) for channel in self[position]]
        return tuple(map(moments_of_counts, counts))

    def _check_size(self, position: int, size: tuple[int, ...], first: tuple[int, ...]) -> None:
        if size != first:
            raise ConfigError(
                f"data.path={self.paths[position]}: is {size[0]} pixels high and {size[1]} wide, {self.paths[0]} "
                f"{first[0]} and {first[1]}; give one size, such as data.size={min(*first, 224)}"
            )


def _converted(pixels: NDArray[Any], channels: int, as_floats: bool) -> NDArray[Any]:
    if as_floats and pixels.dtype == np.uint8:
        pixels = pixels / np.float32(255)
    return np.ascontiguousarray(pixels) if len(pixels) == channels else np.repeat(pixels, channels, axis=0)


def raw_pixels(images: NDArray[Any], scaling: str) -> NDArray[Any]:
    """Return images in the range that a ``scaling`` takes: without one, white is 255 for any number of bits."""
    return 255 * images if scaling == "none" and images.dtype != np.uint8 else images
