"""Decodes an image file to the pixels that a viewer shows.

An image has at most 178,956,970 pixels, as in Pillow. With ``data.size``, a JPEG larger than Full HD is decoded at a
reduced resolution, which is at least twice that size.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.files.reading import unreadable

if TYPE_CHECKING:
    from PIL.Image import Image

GREY_MODES = ("1", "L", "LA")
"""Pillow's names for images of bytes without colours."""

NOT_DECODED = ("EPS", "BUFR", "GRIB", "HDF5", "MPEG", "WMF")
"""Formats that Pillow identifies, but does not decode. For EPS it would run the file as a program, in Ghostscript."""

_IGNORING = ("ignore", None, Warning, re.compile(rf"PIL\.|numpy\.|{re.escape(__name__)}"), 0)
"""An entry of ``warnings.filters``: action, message, category, module and line."""

LARGE_PIXELS = 2**21
"""JPEG files with more pixels, which is more than Full HD, are decoded at a reduced size if they are resized anyway."""

ORIENTATION = 274
"""The EXIF tag that says how a photo was turned or mirrored."""


class DecodingStep(Enum):
    """What some images need beyond decoding and resizing. The names are hashed, the values are shown."""

    TURNED = "turned upright"
    TRANSPARENT = "put on a background"
    DEEP = "read with more than 8 bits"
    REDUCED = "decoded at reduced size"


class Decoded(NamedTuple):
    """One image."""

    pixels: NDArray[Any]
    """``[channels, height, width]``: bytes, or for more than 8 bits float32 in which 1 is white."""
    steps: tuple[DecodingStep, ...]


class Header(NamedTuple):
    """What is known of an image without decoding it."""

    shape: tuple[int, int, int]
    """Channels, height and width, before the image is turned or resized."""
    is_plain: bool
    """Whether :func:`decode` takes none of its ``steps``."""


def decode(source: Path | Image, size: Sequence[int] | None, as_stored: bool = False, grey: bool = False) -> Decoded:
    """Return the pixels of an image, with one channel if it is grey, otherwise three.

    Args:
        source: a file in any format that Pillow decodes, or an image of Pillow. Of an animation the first frame counts.
        size: height and width to which the image is resized; None keeps its size.
        as_stored: ignore orientation and transparency, and decode at full size.
        grey: return one channel for an image in colour, too.

    Raises:
        ConfigError: if the file cannot be decoded.
    """
    with _opened(source) as file:
        image, steps = (file, []) if as_stored else _upright(file, size)
        if _is_deep(image):
            return Decoded(_deep_pixels(image, size)[None], (*steps, DecodingStep.DEEP))
        mode = "L" if grey or image.mode in GREY_MODES else "RGB"
        if not as_stored and image.has_transparency_data and (opaque := _with_background(image)) is not None:
            image, steps = opaque, [*steps, DecodingStep.TRANSPARENT]
        pixels = np.asarray(_resized(image.convert(mode), size))
    return Decoded(pixels[None] if pixels.ndim == 2 else np.moveaxis(pixels, -1, 0), tuple(steps))


def read_header(path: Path, size: Sequence[int] | None) -> Header:
    """Return the header of an image; arguments and errors are those of :func:`decode`."""
    with _opened(path) as file:
        shape = 1 if file.mode in GREY_MODES or _is_deep(file) else 3, file.height, file.width
        has_steps = _is_deep(file) or file.has_transparency_data or _is_reduced(file, size)
        # getexif() decodes a PNG file to its end, where a few programs write the tags.
        may_turn = file.format != "PNG" or not {"exif", "Raw profile type exif", "xmp"}.isdisjoint(file.info)
        return Header(shape, not (has_steps or (may_turn and _orientation(file) > 1)))


def is_image(path: Path) -> bool:
    """Return whether a file begins like an image that can be decoded."""
    image = _pillow()
    # Formats without a signature would claim many other files.
    of_suffix = image.registered_extensions().get(path.suffix.lower())
    formats = [name for name in _formats() if image.OPEN[name][1] is not None or name == of_suffix]
    try:
        with _without_warnings(), image.open(path, formats=formats):
            return True
    except Exception as error:  # a broken image may raise anything
        return isinstance(error, image.DecompressionBombError)  # so that decode() reports it


def _pillow() -> Any:
    from PIL import Image

    return Image


def _formats() -> list[str]:
    image = _pillow()
    image.init()
    return _decoded_formats(len(image.ID))


@cache
def _decoded_formats(count: int) -> list[str]:
    """Return the formats that are decoded, of the first ``count``. A plugin, such as for HEIC, may add more."""
    return [name for name in _pillow().ID[:count] if name not in NOT_DECODED]


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Context that ignores the warnings of Pillow and of this module, such as those of damaged tags.

    After each ``catch_warnings``, Python would show all warnings of the process again, and threads cannot share it.
    """
    filters: Any = warnings.filters
    filters.insert(0, _IGNORING)
    try:
        yield
    finally:
        with suppress(ValueError):  # another thread has reset the filters
            filters.remove(_IGNORING)


@contextmanager
def _opened(source: Path | Image) -> Iterator[Image]:
    """Open an image, and convert all errors of the block to a :class:`ConfigError`."""
    image = _pillow()
    if isinstance(source, image.Image):
        yield source.copy()  # without a format, so that the user's image is not reduced
        return
    assert isinstance(source, Path)
    try:
        if not source.is_file():  # a pipe would never end
            raise FileNotFoundError("no such file")
        with _without_warnings(), image.open(source, formats=_formats()) as file:
            yield file
    except image.DecompressionBombError:
        limit = 2 * image.MAX_IMAGE_PIXELS
        raise ConfigError(f"data.path={source}: has more than {limit:,} pixels; save it at a smaller size") from None
    except Exception as error:  # a broken image may raise anything
        raise unreadable(source, "an image", error_text(error)) from None


def _orientation(file: Image) -> int:
    try:
        orientation: Any = file.getexif().get(ORIENTATION)
    except Exception:  # viewers ignore damaged tags, too
        return 1
    return int(orientation) if orientation in range(1, 9) else 1


def _is_reduced(file: Image, size: Sequence[int] | None) -> bool:
    is_large = file.format in ("JPEG", "MPO") and file.width * file.height > LARGE_PIXELS
    return is_large and size is not None and min(file.size) >= 4 * max(size)


def _upright(file: Image, size: Sequence[int] | None) -> tuple[Image, list[DecodingStep]]:
    """Return an image as the camera was held, and the steps that this took."""
    steps = []
    if size is not None and _is_reduced(file, size):
        file.draft(None, (2 * max(size), 2 * max(size)))  # twice the size, so that resizing still averages pixels
        steps.append(DecodingStep.REDUCED)
    file.load()  # turns a TIFF file, and removes its tag
    if (orientation := _orientation(file)) == 1:
        return file, steps
    # ImageOps.exif_transpose also writes the tags again, which fails for those of some cameras.
    turns = ("FLIP_LEFT_RIGHT", "ROTATE_180", "FLIP_TOP_BOTTOM", "TRANSPOSE", "ROTATE_270", "TRANSVERSE", "ROTATE_90")
    return file.transpose(_pillow().Transpose[turns[orientation - 2]]), [*steps, DecodingStep.TURNED]


def _with_background(image: Image) -> Image | None:
    """Return an image on white, or on black if it is a drawing in white; None if it is opaque."""
    drawing = image if image.mode == "RGBA" else image.convert("RGBA")
    if drawing.getchannel("A").getextrema()[0] == 255:
        return None
    pillow = _pillow()
    shown: Image = pillow.alpha_composite(pillow.new("RGBA", image.size, "white"), drawing)
    if shown.convert("L").getextrema()[0] == 255 and drawing.getchannel("A").getextrema()[1] != 0:
        shown = pillow.alpha_composite(pillow.new("RGBA", image.size, "black"), drawing)
    return shown


def _is_deep(image: Image) -> bool:
    return image.mode[0] in "IF"


def _deep_pixels(image: Image, size: Sequence[int] | None) -> NDArray[np.float32]:
    """Return a grey image of 16 or 32 bits as floats. Bytes would lose images that use a small part of the range."""
    values = np.asarray(image).astype(np.float32)
    if not np.isfinite(values).all():
        raise ValueError("it has pixels that are not finite")
    resized = np.asarray(_resized(_pillow().fromarray(values), size)).clip(values.min(), values.max())
    return np.asarray(resized if image.mode == "F" else resized / 65535, dtype=np.float32)


def _resized(image: Image, size: Sequence[int] | None) -> Image:
    return image if size is None else image.resize((size[1], size[0]))
