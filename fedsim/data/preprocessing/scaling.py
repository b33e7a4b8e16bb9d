"""Standardises images and features."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError

Bytes = NDArray[np.uint8]
"""Arrays of bytes, such as the pixels of images."""

Moments = tuple[tuple[float, float], ...]
"""Mean and standard deviation of each channel."""

MINIMUM_PIXEL_VALUES = 32
"""Flat rows of floats are treated as images if all values are among the 256 numbers 0, 1/255, .. 1, and at least this
many of these numbers occur in the first ``CHUNK`` rows. Features of a table, such as 0 and 1, have fewer values."""

CHUNK = 1000
"""Number of examples that are converted at a time, to keep temporary copies small."""

FLAG_DEVIATION = 0.25
"""Standardised by its own deviation, a category of one row in 300 would be 17, and make a regression diverge."""

LARGEST_UNSCALED_FEATURE = 3
"""Root mean square up to which a feature that cannot be scaled is harmless beside standardised ones, such as a code of
1 to 3 or a rare count."""


def check_moments(mean: Any, std: Any) -> tuple[list[float] | None, list[float] | None]:
    """Check the settings ``mean`` and ``std``, a number or a list each, and return them as lists."""
    if mean is None and std is None:
        return None, None
    if mean is None or std is None:
        raise ConfigError(f"{'mean' if mean is None else 'std'}=null: mean and std belong together, give both or none")
    means, deviations = (np.ravel(np.asarray(each, dtype=object)).tolist() for each in (mean, std))
    return (
        [check_number("mean", each, minimum=0, maximum=1) for each in means],
        [check_number("std", each, above=0, maximum=1) for each in deviations],
    )


def given_moments(mean: Any, std: Any, channels: int) -> Moments | None:
    """Return the settings ``mean`` and ``std`` for each channel; None if they are None."""
    means, deviations = check_moments(mean, std)
    if means is None or deviations is None:
        return None
    for key, values in (("mean", means), ("std", deviations)):
        if len(values) not in (1, channels):
            raise ConfigError(f"data.{key}={values}: must be one number, or one for each of {channels} channels")
    return tuple(zip(means * (channels // len(means)), deviations * (channels // len(deviations)), strict=True))


def as_pixels(name: str, train: Tensor, test: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return images for training and for testing as bytes, or else as floats in 0 to 1; None for other inputs.

    :meth:`fedsim.Dataset.from_arrays` has a table of the inputs that are images. Images ``[n, height, width]`` are
    returned with one channel, ``[n, 1, height, width]``.

    Raises:
        ConfigError: if ``test`` has another scale than ``train``.
    """
    maximum = white_value(train)
    if maximum is None:
        return None
    low, high = (float(each) for each in torch.aminmax(test))
    if low < 0 or high > maximum or (train.dtype is torch.uint8) != (test.dtype is torch.uint8):
        kinds = [str(each.dtype).removeprefix("torch.") for each in (train, test)]
        raise ConfigError(
            f"{name}: x_train is {kinds[0]} in 0 to {maximum}, x_test {kinds[1]} in {low:g} to {high:g}; give both "
            "alike, or scaling='none' if these are no images"
        )
    # Bytes take a quarter of the memory, and their mean is computed exactly.
    train_bytes, test_bytes = as_bytes(train, maximum), as_bytes(test, maximum)
    if train_bytes is None or test_bytes is None:
        train, test = train.float() / maximum, test.float() / maximum
    else:
        train, test = train_bytes, test_bytes
    if train.ndim == 3:
        train, test = train.unsqueeze(1), test.unsqueeze(1)
    return train, test


def white_value(x: Tensor) -> int | None:
    """Return the value of a white pixel, 1 or 255, or None if ``x`` does not contain images."""
    if x.dtype is torch.uint8:
        return 255 if x.ndim > 2 else None  # flat rows may be codes: decided later, by Dataset.as_floats()
    low, high = (float(each) for each in torch.aminmax(x))
    if low < 0 or high > 255:
        return None
    if x.ndim > 2:
        if high <= 1:
            return 1
        return 255 if as_bytes(x, 255) is not None else None
    pixels = as_bytes(x, 1) if high <= 1 and x.is_floating_point() else None
    if pixels is None or np.unique(pixels[:CHUNK].numpy()).size < MINIMUM_PIXEL_VALUES:
        return None
    return 1


def as_bytes(x: Tensor, maximum: int) -> Tensor | None:
    """Scale values in 0 to ``maximum`` to bytes in 0 to 255; return None if a result would not be a whole number."""
    if x.dtype is torch.uint8:
        return x
    pixels = torch.empty(x.shape, dtype=torch.uint8)
    for start in range(0, len(x), CHUNK):
        scaled = x[start : start + CHUNK] * (255 / maximum)
        rounded = scaled.round()
        if (scaled - rounded).abs().max() > 1e-3:
            return None
        pixels[start : start + CHUNK] = rounded
    return pixels


def standardised(train: Tensor | Bytes, test: Tensor | Bytes, moments: Moments | None = None) -> tuple[Tensor, Tensor]:
    """Standardise each channel of ``train`` and ``test`` by its mean and standard deviation in ``train``, as float32.

    Args:
        train: floats, or bytes, which are first scaled to [0, 1]: ``[n, channels, ...]``, or ``[n, pixels]`` with one
            channel.
        test: ``[m, ...]``, with the shape and type of ``train`` except for the first dimension.
        moments: mean and standard deviation of each channel, in place of those in ``train``.
    """
    train, test = torch.as_tensor(train), torch.as_tensor(test)
    if train.ndim == 2:
        train, test = standardised(train.unsqueeze(1), test.unsqueeze(1), moments)
        return train.squeeze(1), test.squeeze(1)
    moments = moments or channel_moments(train)

    def apply(part: Tensor) -> Tensor:
        x = part.to(torch.float32, copy=True)
        for channel, (mean, deviation) in enumerate(moments):
            if part.dtype is torch.uint8:
                standardise_pixels(x[:, channel], mean, deviation)
            elif 0 < deviation < abs(mean) / 2**20:  # float32 would round the differences away, as of time stamps
                x[:, channel] = (part[:, channel].double() - mean) / deviation
            else:
                x[:, channel].sub_(mean).div_(deviation or 1.0)
        return x

    return apply(train), apply(test)


def channel_moments(images: Tensor) -> Moments:
    """Return the moments of ``[n, channels, ...]``, or of ``[n, pixels]`` as one channel. Bytes count as 0 to 1."""
    moments = []
    for channel in (images.unsqueeze(1) if images.ndim == 2 else images).unbind(1):
        if channel.dtype is torch.uint8:
            moments.append(byte_moments(channel.numpy()))
        else:
            deviation, mean = torch.std_mean(channel.double(), correction=0)
            moments.append((mean.item(), deviation.item()))
    return tuple(moments)


def with_bounded_flags(moments: Moments, rows: Tensor) -> Moments:
    """Return the moments of features ``[n, d]`` with at least ``FLAG_DEVIATION`` for those that are 0 or 1."""
    are_flags = ((rows == 0) | (rows == 1)).flatten(1).all(0).tolist()
    bounded = []
    for (mean, deviation), is_flag in zip(moments, are_flags, strict=True):
        bounded.append((mean, FLAG_DEVIATION if is_flag and 0 < deviation < FLAG_DEVIATION else deviation))
    return tuple(bounded)


def lacks_scale(train: NDArray[Any], public: NDArray[Any]) -> NDArray[np.bool_]:
    """Return for each feature whether it needs a scale, but has one value in the public rows. Both are ``[n, d]``."""
    lacks = public.min(axis=0) == public.max(axis=0)
    distances = train[:, lacks].astype(np.float64) - public[0, lacks]
    lacks[lacks] = np.sqrt(np.square(distances).mean(axis=0)) > LARGEST_UNSCALED_FEATURE
    return np.asarray(lacks)


def rescaled(images: Tensor, before: Moments | None, after: Moments) -> Tensor:
    """Standardise images ``[n, channels, ...]`` by ``after``, which are in 0 to 1, or standardised by ``before``."""
    x = images.clone()
    for channel, (mean, deviation) in enumerate(after):
        if before is not None:
            x[:, channel].mul_(before[channel][1] or 1.0).add_(before[channel][0])
        x[:, channel].sub_(mean).div_(deviation or 1.0)
    return x


def byte_moments(images: Bytes) -> tuple[float, float]:
    """Return mean and standard deviation of bytes scaled to [0, 1], computed exactly from the count of each value."""
    counts = np.zeros(256, dtype=np.int64)
    for start in range(0, len(images), CHUNK):  # in chunks, because bincount makes an int64 copy of its input
        counts += np.bincount(images[start : start + CHUNK].reshape(-1), minlength=256)
    return moments_of_counts(counts)


def moments_of_counts(counts: NDArray[np.int64]) -> tuple[float, float]:
    """Return mean and standard deviation of bytes scaled to [0, 1], given the count ``[256]`` of each value."""
    levels, total = np.arange(256) / 255.0, int(counts.sum())
    mean = float(counts @ levels / total)
    return mean, float(np.sqrt(counts @ (levels - mean) ** 2 / total))


def standardise_pixels(x: Tensor, mean: float, std: float) -> None:
    """Standardise float32 pixels in 0 .. 255 in place; ``mean`` and ``std`` are those of the pixels divided by 255."""
    x.div_(255).sub_(mean).div_(std or 1.0)  # std is 0 if all pixels are equal
