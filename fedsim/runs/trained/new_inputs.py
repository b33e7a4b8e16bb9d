"""Reads new rows, images, arrays or texts, and encodes them as the training examples of a run were encoded."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import torch
from torch import Tensor

from fedsim.core.checks import check_path
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.batching.batches import LABEL_COLUMNS, inputs_and_target
from fedsim.data.batching.examples import Examples, is_indexable
from fedsim.data.files.image_files import ImageFiles, raw_pixels
from fedsim.data.files.image_paths import describe_left_out, find_images, visible_files
from fedsim.data.files.npz import opened_arrays, read_arrays, standard_name
from fedsim.data.files.pixels import is_image
from fedsim.data.files.table import encode_table, read_ids, read_table, read_texts
from fedsim.data.preprocessing.arrays import as_array
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.scaling import rescaled
from fedsim.data.preprocessing.target_kinds import target_kind
from fedsim.data.summary import listed
from fedsim.data.tables.reading.charsets import read_utf8
from fedsim.data.tables.reading.folders import table_kind, tables_among
from fedsim.problems.evaluating.evaluation_batches import READ_AT_ONCE
from fedsim.problems.scoring.model_interface import ModelInterface

TEXTS_AT_ONCE = 16
"""Fewer than in an evaluation, because new texts may be longer than those with which the module was tried."""


class NewInputs(NamedTuple):
    """Encoded examples."""

    batches: Iterable[Any]
    """The inputs of the module, a tensor or :class:`~fedsim.data.batching.batches.Inputs` each."""
    files: list[str] | None = None
    """The file of each example, if these are image files or the rows of several files."""


def read_inputs(given: Any, encoding: Encoding, interface: ModelInterface, model: Any, collate: Any) -> NewInputs:
    """Return the batches for anything that :meth:`fedsim.Run.predict` takes.

    Args:
        given: the user's examples, or their path.
        encoding: the run's encoding.
        interface: how the run's module is called.
        model: the problem's argument ``model``, which may have a tokenizer.
        collate: the user's function that makes batches; None if there is none, or if it is not known any more.

    Raises:
        ConfigError: if the examples cannot be read, or do not fit the encoding.
    """
    if isinstance(given, (list, tuple, pd.DataFrame, pd.Series, np.ndarray, Tensor)) and not len(given):
        raise ConfigError("inputs: there are no examples to predict")
    if interface.texts:
        texts, files = _of_each_table(given, lambda each: _texts(each, encoding, interface.texts))
        return NewInputs(_text_batches(list(chain(*texts)), encoding, interface, model), files)
    if "characters" in encoding.inputs and _are_texts(given):
        given = _character_codes(_texts(given, encoding, 1), encoding)
    if isinstance(given, (str, os.PathLike)):
        given = _existing(given)
    if encoding.inputs["kind"] == "table":
        tables, files = _of_each_table(given, lambda each: encode_table(encoding, _table(each)))
        return NewInputs((batch for each in tables for batch in torch.split(each, interface.batch)), files)
    if (images := _images(given)) is not None:
        batches = _image_batches(images, encoding, interface)
        return NewInputs(batches, [str(each) for each in images] if isinstance(images[0], Path) else None)
    if isinstance(given, Path):
        path, given = given, _read_array(given)
        if (
            encoding.inputs["kind"] == "images"
            and isinstance(given, pd.DataFrame)
            and given.shape[1] < prod(encoding.shape)
        ):
            raise ConfigError(f"{path}: is a table, but the run was trained on images; give an image or a folder")
    if interface.is_lazy and encoding.inputs["kind"] != "images":
        return NewInputs(_example_batches(given, encoding, interface, collate))
    return NewInputs(_array_batches(given, encoding, interface.batch))


def ids_of(given: Any, encoding: Encoding, name: str) -> list[Any]:
    """Return the column ``name`` of the table or tables that :func:`read_inputs` has read, as it is written."""
    is_path = isinstance(given, (str, os.PathLike))
    if encoding.inputs["kind"] not in ("table", "texts"):
        raise ConfigError(f"--id={name}: needs a run that was trained on a table")
    parts, _ = _of_each_table(
        _existing(given) if is_path else given, lambda each: read_ids(encoding, _table(each), name)
    )
    return list(chain(*parts))


def _existing(given: Any) -> Path:
    path = check_path("inputs", given if isinstance(given, str) else Path(given))
    if not os.path.exists(path):
        raise ConfigError(f"{path}: no such file or folder")
    return path


def _of_each_table(given: Any, read: Callable[[Any], Any]) -> tuple[list[Any], list[str] | None]:
    """Return the examples in each table of a folder, and the file of each example; other inputs are one table."""
    if not isinstance(given, (str, os.PathLike)) or not os.path.isdir(given):
        return [read(given)], None
    paths = list(visible_files(Path(given)))
    tables = [each for each in tables_among(paths) if each.stem.lower() != "readme" and each.name[:2] != "~$"]
    if not tables:
        raise ConfigError(f"{given}: holds no table, and the run was trained on one")
    if others := sorted(set(paths) - set(tables)):
        warn_once(f"{given}: left out {listed((each.relative_to(given) for each in others), 3)}: no table")
    parts = [read(each) for each in tables]
    return parts, [str(path) for path, part in zip(tables, parts, strict=True) for _ in range(len(part))]


def _table(given: Any) -> Any:
    """Return a path or a data frame, given one of these, one row or several as mappings, or a mapping of columns."""
    if isinstance(given, (Path, pd.DataFrame)):
        return given
    if isinstance(given, (Mapping, pd.Series)) and not any(np.ndim(each) for each in dict(given).values()):
        given = [dict(given)]
    if isinstance(given, Mapping) or (isinstance(given, Sequence) and all(isinstance(row, Mapping) for row in given)):
        return pd.DataFrame(given)
    raise ConfigError(
        f"inputs: are a {type(given).__name__}, but the run was trained on named columns; give a data frame or a file"
    )


def _lines_or_given(given: Any, encoding: Encoding, count: int = 1) -> Any:
    """Return a list for one text and for a text file, the path of another file, and other inputs as they are."""
    if isinstance(given, str) and not os.path.exists(given) and not re.fullmatch(r"\S*(\.\w+|/\S*)", given):
        given = [given]  # one text, because it does not look like a path
    if isinstance(given, (str, os.PathLike)):
        given = _existing(given)
        if given.suffix.lower() == ".txt" and count == 1 and (lines := _lines(given, encoding)) is not None:
            given = lines
    return given


def _texts(given: Any, encoding: Encoding, count: int) -> list[dict[str, str]]:
    """Return examples with ``count`` texts each, given texts, pairs, a table, or the path of one of these."""
    given = _lines_or_given(given, encoding, count)
    if isinstance(given, (Path, pd.DataFrame, Mapping)) or isinstance(next(iter(given), None), Mapping):
        if encoding.inputs["kind"] != "texts":
            raise ConfigError("inputs: the run was not trained on a table; give a list of texts, or a .txt file")
        return read_texts(encoding, _table(given if isinstance(given, (Path, pd.DataFrame, Mapping)) else list(given)))
    rows = [(each,) if isinstance(each, str) or not np.ndim(each) else tuple(each) for each in given]
    if not rows or any(len(row) != count or not all(isinstance(each, str) for each in row) for row in rows):
        raise ConfigError(f"inputs: each example must be {'a text' if count == 1 else 'a pair of texts'}")
    return [dict(zip(("text", "text_pair"), row, strict=False)) for row in rows]


def _are_texts(given: Any) -> bool:
    if isinstance(given, (str, os.PathLike)):
        return os.path.splitext(given)[1].lower() not in (".npy", ".npz")
    return isinstance(given, (list, tuple, pd.Series)) and all(isinstance(each, str) for each in given)


def _character_codes(texts: list[dict[str, str]], encoding: Encoding) -> list[list[int]]:
    """Return texts as the data of LEAF were read: cut or filled to one length, with a code for each character."""
    codes, length = {each: code for code, each in enumerate(encoding.inputs["characters"])}, prod(encoding.shape)
    try:
        return [[codes[character] for character in each["text"][:length].ljust(length)] for each in texts]
    except KeyError as error:
        raise ConfigError(f"inputs: the model has no code for the character {error}; leave it out") from None


def _lines(path: Path, encoding: Encoding) -> list[str] | None:
    """Return the lines of a text file that are not empty; None if its first line is the header of a table."""
    form = encoding.inputs.get("format", {})
    try:
        text = read_utf8(str(path), path, form.get("charset") or form.get("guessed_charset"))[0].decode()
    except (OSError, ValueError, LookupError) as error:
        raise ConfigError(f"{path}: cannot be read ({error_text(error)})") from None
    lines = [line.strip() for line in re.split(r"[\r\n]", text) if line.strip()]
    first = lines[0].lower() if lines else ""
    header = {name.strip(' "') for separator in ",;\t|" for name in first.split(separator)}
    return None if header & {str(each).lower() for each in encoding.inputs.get("text", ())} else lines


def _text_batches(
    texts: list[dict[str, str]], encoding: Encoding, interface: ModelInterface, model: Any
) -> Iterator[Any]:
    examples = model.tokenized(Examples(texts, np.arange(len(texts)), name="inputs"), encoding.classes)
    return _read_batches(examples, min(interface.batch, TEXTS_AT_ONCE))


def _read_batches(examples: Examples, size: int) -> Iterator[Any]:
    for start in range(0, len(examples), size):
        with examples.naming_errors():
            inputs = examples.joined(examples.unseeded_items(examples.rows[start : start + size]))[0]
        yield _as_read(inputs, examples.moments)


def _as_read(inputs: Any, moments: Any) -> Any:
    """Return collated inputs as :meth:`Examples.read` does."""
    values = [*inputs.args, *inputs.kwargs.values()]
    if moments is not None:
        return rescaled(values[0], None, moments)
    return values[0] if len(values) == 1 and isinstance(values[0], Tensor) else inputs


def _example_batches(given: Any, encoding: Encoding, interface: ModelInterface, collate: Any) -> Iterable[Any]:
    """Return the batches for a run on lazy data, given examples in the form of its own, or one collated batch."""
    if isinstance(given, Mapping):
        batch = {name: torch.as_tensor(each) if isinstance(each, np.ndarray) else each for name, each in given.items()}
        return [_as_read(inputs_and_target(batch)[0], encoding.moments)]
    if interface.has_collate and collate is None:
        if isinstance(given, (Tensor, np.ndarray)):
            return [_as_read(inputs_and_target(torch.as_tensor(given))[0], encoding.moments)]
        raise ConfigError(
            "inputs: the run made its batches by your function collate; pass what it returns for these examples, a "
            "tensor or a mapping"
        )
    if not is_indexable(given):
        raise ConfigError(f"inputs: are a {type(given).__name__}; give examples like those of the training data")
    if collate is None and isinstance(given[0], list):  # otherwise the last item of a list would count as its label
        given = [np.asarray(each) for each in given]
    options: dict[str, Any] = {"features": interface.features, "moments": encoding.moments, "name": "inputs"}
    examples = Examples(given, np.arange(len(given)), collate=collate, targets=encoding.targets, **options)
    # Only a mask tells which positions are padding, so sequences without one are predicted alone.
    is_alone = (
        target_kind(encoding.targets).padding is not None and "attention_mask" not in examples.first_batch()[0].kwargs
    )
    return _read_batches(examples, 1 if is_alone else min(interface.batch, READ_AT_ONCE))


def _images(given: Any) -> list[Any] | None:
    """Return the image files or the images of Pillow among the inputs; None if the inputs are no images."""
    if isinstance(given, Path):
        if not given.is_dir():
            return [given] if is_image(given) else None
        paths, left_out = find_images(given)
        if not paths:
            raise ConfigError("; ".join([f"{given}: holds no images", *describe_left_out(left_out)]))
        for line in describe_left_out(left_out):
            warn_once(f"{given}: {line}")
        return paths
    items = given if isinstance(given, (list, tuple)) else [given]
    if all(isinstance(each, (str, os.PathLike)) for each in items) and os.path.isfile(items[0]):
        return [_existing(each) for each in items]
    return list(items) if all(type(each).__module__.startswith("PIL.") for each in items) else None


def _image_batches(images: list[Any], encoding: Encoding, interface: ModelInterface) -> Iterator[Tensor]:
    shape = encoding.shape if len(encoding.shape) != 2 else (1, *encoding.shape)
    if len(shape) != 3 or shape[0] not in (1, 3):
        raise ConfigError(f"inputs: are images, but the model takes examples of shape {list(encoding.shape)}")
    if encoding.inputs["kind"] != "images" and encoding.scaling == "none":
        warn_once(
            "inputs: the run got its training images as numbers, and does not record how these were made of pixels; "
            "if they were transformed, pass arrays that are transformed alike"
        )
    size = min(interface.batch, READ_AT_ONCE)
    for start in range(0, len(images), size):
        files = ImageFiles(images[start : start + size], shape[1:], shape[0], bool(encoding.inputs.get("as_stored")))
        pixels = torch.from_numpy(files.read_all(Counter(), "inputs"))
        if encoding.scaling == "images" and pixels.is_floating_point():  # they may be beyond black and white
            yield rescaled(pixels, None, encoding.moments or ())
        elif interface.is_lazy and encoding.scaling == "none":
            yield pixels if pixels.is_floating_point() else pixels / 255
        else:
            yield encoding.encode(raw_pixels(pixels.numpy(), encoding.scaling).reshape(-1, *encoding.shape))


def _read_array(path: Path) -> Any:
    """Return the examples in an npy or npz file, or in a table of numbers. Of several arrays, those for testing."""
    if path.suffix.lower() == ".npy":
        try:
            return np.load(path, allow_pickle=False, mmap_mode="r")
        except (OSError, ValueError, EOFError) as error:
            raise ConfigError(f"{path}: cannot be read as a plain array ({error_text(error)})") from None
    if table_kind(path):
        return read_table(path)
    if path.suffix.lower() != ".npz":
        raise ConfigError(f"{path}: is no image that Pillow decodes, and no .npy file, .npz file or table")
    with opened_arrays(path) as archive:
        names = {standard_name(name): name for name in archive.files}
        name = next((names[key] for key in ("x_test", "x_val", "x_train") if key in names), None)
        if name is None and len(archive.files) != 1:
            raise ConfigError(f"{path}: must have one array, or x or x_test; it has {', '.join(archive.files)}")
        return read_arrays(archive, {"x": name or archive.files[0]}, str(path))["x"]


def _array_batches(given: Any, encoding: Encoding, size: int) -> Iterable[Tensor]:
    if isinstance(given, pd.DataFrame):
        given = given.drop(columns=[name for name in LABEL_COLUMNS if name in given.columns])
    elif is_indexable(given) and not hasattr(given, "__array__") and isinstance(given[0], (tuple, Mapping)):
        items = [given[position] for position in range(len(given))]
        if isinstance(items[0], Mapping) or np.ndim(items[0][0]):
            inputs = (inputs_and_target(each)[0] for each in items)  # a data set of pairs (x, y)
            given = [np.asarray(next(iter((*each.args, *each.kwargs.values())))) for each in inputs]
    array = given if isinstance(given, Tensor) else as_array("inputs", given)
    shape, wanted = tuple(array.shape), encoding.shape
    is_picture = False
    if len(wanted) == 3:
        channels, height, width = wanted
        is_picture = shape == (height, width, channels) or (channels == 1 and shape == (height, width))
    if shape == wanted or is_picture:  # one example
        array = array[None]
    return torch.split(encoding.encode(array), size)
