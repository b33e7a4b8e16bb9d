"""The class :class:`Encoding`: how raw examples become the inputs and classes of a model."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.preprocessing.arrays import as_inputs
from fedsim.data.preprocessing.scaling import (
    Moments,
    as_bytes,
    as_pixels,
    channel_moments,
    given_moments,
    standardised,
    white_value,
)
from fedsim.data.preprocessing.target_kinds import TARGET_KINDS, target_kind

SCALINGS = ("images", "features", "all", "none")
"""Allowed values of ``scaling``, see :meth:`fedsim.Dataset.from_arrays`."""

LARGEST_UNSCALED = 32
"""After training on values in 0 to 1, new fractions up to this number have the same scale, like a sensor's value above
its earlier maximum. Larger ones are pixels in 0 to 255 that were resized."""

ROUNDING = 1e-3
"""By how much rounding may move a value out of 0 to 1."""

IN_ORDER = "clients_in_order"
"""The key in ``Encoding.inputs`` of a run whose clients keep the order of their numbers or names, if all take part."""

SCALED_ROWS = "scaled_rows"
"""The key in ``Encoding.inputs`` of arrays whose features were standardised by default."""


@dataclass(frozen=True)
class Encoding:
    """Everything that was fitted on the training examples to make inputs and classes. It holds plain data only.

    Attributes:
        targets: kind of the labels, see :meth:`fedsim.Dataset.from_arrays`.
        classes: number of classes; None for numbers and for several labels.
        label_names: names of the classes or of the label columns; None if they have none.
        shape: shape of one input of the model; empty if an example has several inputs.
        scaling: which values share a mean and deviation: each channel of ``images``, each of the ``features``, ``all``
            values of a channel, or ``none``. ``bytes`` stay as they are until :meth:`as_floats`.
        moments: these means and deviations; None for ``none``.
        white: the value of a white pixel in the raw images, 255 or 1.
        inputs: what the reader of the files needs to make raw arrays, such as the columns of a table. Its entry
            ``kind`` names the reader.
        class_weights: the weights of ``problem.class_weights=balanced``.
        target_moments: mean and deviation of each number to predict, with ``problem.scale_targets``.
        intervals: the end of each interval of time, with ``problem.loss=discrete_hazard``.
        fitted_on_test: whether a private run has fitted all this, except the classes, on public test examples.
    """

    targets: str = "classes"
    classes: int | None = None
    label_names: tuple[Any, ...] | None = None
    shape: tuple[int, ...] = ()
    scaling: str = "none"
    moments: Moments | None = None
    white: int = 255
    inputs: dict[str, Any] = field(default_factory=lambda: {"kind": "arrays"})
    class_weights: tuple[float, ...] | None = None
    target_moments: Moments | None = None
    intervals: tuple[float, ...] | None = None
    fitted_on_test: bool = False

    def to_json(self) -> dict[str, Any]:
        """Return the encoding as dictionaries, lists, numbers and texts."""
        plain: dict[str, Any] = json.loads(json.dumps(asdict(self), default=_plain))
        optional = ("class_weights", "target_moments", "intervals", "fitted_on_test")
        return {key: each for key, each in plain.items() if each or key not in optional}

    @classmethod
    def from_json(cls, content: Any, where: str = "encoding") -> Encoding:
        """Return the encoding of which ``content`` is the result of :meth:`to_json`.

        Raises:
            ConfigError: if it is none; the message begins with ``where``.
        """
        try:
            read = cls(**content)
            read = replace(
                read,
                label_names=None if read.label_names is None else tuple(read.label_names),
                shape=tuple(map(int, read.shape)),
                moments=None if read.moments is None else tuple((float(a), float(b)) for a, b in read.moments),
                class_weights=tuple(map(float, read.class_weights or ())) or None,
                target_moments=tuple((float(a), float(b)) for a, b in read.target_moments or ()) or None,
                intervals=tuple(map(float, read.intervals or ())) or None,
            )
            read._check()
        except (TypeError, ValueError, OverflowError) as error:
            raise ConfigError(f"{where}: is no encoding of data ({error_text(error)})") from None
        return read

    def _check(self) -> None:
        channels = self.shape[0] if len(self.shape) > 1 else 1
        counts = (math.prod(self.shape),) if self.scaling == "features" else (1, channels)
        valid = {
            "targets": self.targets in TARGET_KINDS,
            "classes": self.classes is None or (type(self.classes) is int and self.classes >= 2),
            "scaling": self.scaling in (*SCALINGS, "bytes"),
            "moments": self.scaling == "none" or len(self.moments or ()) in counts,
            "class_weights": self.class_weights is None or len(self.class_weights) == self.classes,
            "white": self.white in (1, 255),
            "inputs": isinstance(self.inputs, Mapping) and isinstance(self.inputs.get("kind"), str),
        }
        if wrong := [key for key, is_valid in valid.items() if not is_valid]:
            raise ValueError(f"wrong {wrong[0]}")

    @property
    def known_labels(self) -> tuple[Any, ...] | None:
        """The label of each class, also if the labels are ``0 .. k - 1``; for other targets ``label_names``."""
        return target_kind(self.targets).known_labels(self.classes, self.label_names)

    @property
    def guessed_charset(self) -> str | None:
        """The character set that was guessed for the files of a table; None if there was no single guess."""
        form = self.inputs.get("format")
        return form.get("guessed_charset") if isinstance(form, Mapping) else None

    def with_charset(self, charset: str) -> Encoding:
        """Return a copy with which new files are read in a character set."""
        return replace(self, inputs={**self.inputs, "format": {**self.inputs.get("format", {}), "charset": charset}})

    def encode(self, x: Any, where: str = "inputs") -> Tensor:
        """Shape and scale raw examples ``[n, ...]`` as the training examples were.

        Raises:
            ConfigError: if they have another shape, or are no pixels although the training examples were.
        """
        inputs = self._shaped(as_inputs(where, x), where)
        if self.scaling == "bytes" and inputs.dtype is not torch.uint8:
            inputs = self._pixels(inputs, where)
        if self.scaling in ("none", "bytes"):
            return inputs.long() if self.scaling == "none" and inputs.dtype is torch.uint8 else inputs
        return self._standardised(self._pixels(inputs, where) if self.scaling == "images" else inputs)

    def as_floats(self, x: Tensor, dtype: torch.dtype) -> Tensor:
        """Convert a result of :meth:`encode` for a model whose inputs are floats."""
        return (self._standardised(x) if self.scaling == "bytes" else x).to(dtype)

    def decode(self, x: Tensor) -> Tensor:
        """Return the raw values of a result of :meth:`encode`, up to rounding."""
        if self.moments is None or self.scaling == "bytes":
            return x
        mean, deviation = torch.tensor(self.moments, dtype=torch.float64).T[:, :, None]
        raw: Tensor = (x.reshape(len(x), len(mean), -1) * deviation.where(deviation > 0, 1.0) + mean).reshape(x.shape)
        if self.scaling != "images":
            return raw
        if self.white == 1 and ((raw < -ROUNDING) | (raw > 1 + ROUNDING)).any():  # they have kept their scale
            return raw
        return raw.clamp(0, 1) * self.white

    def moments_of(self, x: Tensor) -> Moments:
        """Return the moments that this scaling gets from other raw examples. A constant has the deviation 1."""
        if self.scaling == "images":
            moments = fit_moments(self._pixels(x, "x_test"), "all")
        else:
            moments = fit_moments(x, self.scaling)
        return tuple((mean, deviation or 1.0) for mean, deviation in moments)

    def _shaped(self, x: Tensor, where: str) -> Tensor:
        given = tuple(x.shape[1:])
        if not self.shape or given == self.shape:
            return x
        if math.prod(given) == math.prod(self.shape) and (len(given) == 1 or (1, *given) == self.shape):
            rows = tuple(self.inputs.get("rows", self.shape))  # flat rows may have had their channels last
            if math.prod(rows) == math.prod(self.shape):
                return as_inputs(where, x.reshape(len(x), *rows)).reshape(len(x), *self.shape)
        raise ConfigError(f"{where}: an example has shape {list(given)}, the model takes {list(self.shape)}")

    def _pixels(self, x: Tensor, where: str) -> Tensor:
        """Convert images to bytes, or else to floats in which 1 is white."""
        if x.dtype is torch.uint8:
            return x
        low, high = (float(each) for each in torch.aminmax(x))
        if self.white == 1 and low < 0 and max(-low, high) <= LARGEST_UNSCALED and (x % 1).any():
            warn_once(
                f"{where}: values are {low:g} to {high:g}, but the training inputs were 0 to 1; assumed that they have "
                "the same scale. If they are standardised images, give the raw pixels"
            )
            return x.float()
        if low < 0 or high > 255:
            raise ConfigError(
                f"{where}: values are {low:g} to {high:g}, but pixels are 0 to {self.white}; give raw pixels, or "
                "train with scaling='none' if these are no images"
            )
        if self.white == 1 and high > 1:
            return _above_one(x, high, where)
        white = 255 if high > 1 else 1 if x.is_floating_point() and x.frac().any() else self.white
        pixels = as_bytes(x, white)
        return x.float() / white if pixels is None else pixels

    def _standardised(self, x: Tensor) -> Tensor:
        assert self.moments is not None
        channels = x.reshape(len(x), len(self.moments), -1)
        return standardised(channels, channels[:0], self.moments)[0].reshape(x.shape)


def _above_one(x: Tensor, high: float, where: str) -> Tensor:
    """Convert values up to ``high > 1`` for a model that was trained on 0 to 1: to bytes, or to floats of its scale.

    Whole numbers are bytes. Other values are taken as pixels if they exceed ``LARGEST_UNSCALED``, as resized ones do,
    and otherwise stay, as a sensor's 1.02 does. All values of a call are converted alike.
    """
    if high <= 1 + ROUNDING:
        return x.float()
    if (pixels := as_bytes(x, 255)) is not None:
        return pixels
    found = f"{where}: values reach {high:g}, but the training inputs were 0 to 1"
    if high <= LARGEST_UNSCALED:
        warn_once(f"{found}; assumed that they have the same scale. If they are pixels in 0 to 255, divide them by 255")
        return x.float()
    warn_once(
        f"{found}; assumed that they are pixels, and divided all by 255. If they are no images, train with "
        "scaling='none'"
    )
    return x.float() / 255


def shaped_inputs(where: str, x: Any, shape: Sequence[int] | None) -> Tensor:
    """Convert inputs to a tensor with :func:`as_inputs`, of shape ``[n, *shape]`` unless ``shape`` is None."""
    inputs = as_inputs(where, x)
    if shape is None:
        return inputs
    try:
        # as_inputs again, because only now it can find channels in the last dimension and move them
        return as_inputs(where, inputs.reshape(len(inputs), *shape))
    except (RuntimeError, TypeError):
        raise ConfigError(f"{where}: examples {list(inputs.shape[1:])} cannot be given shape={shape}") from None


def fit_and_scale(
    name: str, train: Tensor, test: Tensor, scaling: str, mean: Any = None, std: Any = None
) -> tuple[list[Tensor], Encoding]:
    """Fit the scaling on ``train``, and return both inputs scaled, and an encoding with this scaling.

    Arguments are those of :meth:`fedsim.Dataset.from_arrays`.
    """
    pixels = as_pixels(name, train, test) if scaling == "images" else None
    if pixels is not None:
        channels = pixels[0].shape[1] if pixels[0].ndim > 2 else 1
        moments = given_moments(mean, std, channels) or channel_moments(pixels[0])
        fitted = Encoding(scaling="images", moments=moments, white=white_value(train) or 255)
        return list(standardised(*pixels, moments)), fitted
    if mean is not None or std is not None:
        raise ConfigError(f"data.mean={mean}: needs data.scaling=images, and images with values in 0 to 1 or 0 to 255")
    if scaling == "images":
        return [train, test], Encoding()
    if scaling == "none":  # bytes become int64, because Dataset.as_floats would standardise them
        return [train.long(), test.long()] if train.dtype is torch.uint8 else [train, test], Encoding()
    fitted = Encoding(scaling=scaling, moments=fit_moments(train, scaling))
    if train.shape[1:] != test.shape[1:]:  # Dataset rejects them
        return [train, test], fitted
    return [fitted.encode(each) for each in (train, test)], fitted


def fit_moments(train: Tensor, scaling: str) -> Moments:
    """Return the moments of training examples for the scaling ``features`` or ``all``."""
    if scaling == "features":
        return channel_moments(train.flatten(1).unsqueeze(-1))
    return channel_moments(train.flatten(1) if train.ndim == 3 else train)  # [n, height, width] has no channels


def _plain(value: Any) -> Any:
    """Convert a value that JSON has no type for, such as a number of NumPy."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
