"""Loads data as fedsim 0.1.0 did, where today's readers give other examples."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.data.dataset import Dataset
from fedsim.data.files import ImageFolder, Leaf, NpzFile, TableFile, read_images
from fedsim.data.files.image_files import ImageFiles
from fedsim.data.files.npz import _check_complete, opened_arrays, read_arrays
from fedsim.data.loading import ARRAYS, as_source, load_and_hash
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.tables.settings import ColumnRoles
from fedsim.formats.frames_of_1 import earlier_arguments
from fedsim.formats.images_of_1 import released_images
from fedsim.formats.tables_of_1 import earlier_frames

_OF_ARRAYS = inspect.signature(Dataset.from_arrays).parameters.keys()


def as_read_by_1(data: Any, targets: str) -> Dataset:
    """Return the data set for anything that a problem takes as ``data``."""
    source: Any = as_source(data, targets)
    load = getattr(type(source), "load", None)  # a subclass with its own method reads as it likes
    if load is TableFile.load and source.text is None:
        options = {"targets": targets, "shape": source.shape, "scaling": source.scaling or "images"}
        frames, roles = earlier_frames(Path(source.path)), ColumnRoles(source.label, source.client, source.features)
        return _from_frames(frames, roles, options | {"name": f"data.path={source.path}"})
    for kind in (_NpzFile, _ImageFolder, _Leaf):
        if load is kind.__bases__[-1].load:  # type: ignore[attr-defined]
            settings, source = vars(source), kind.__new__(kind)
            vars(source).update(settings)
    return _converted_again(load_and_hash(source, targets)[0])


def _converted_again(data: Dataset) -> Dataset:
    """Convert the data frames or arrays that a data set has kept; return a data set without any as it is."""
    if not isinstance(data.remake, partial):
        return data
    options = dict(data.remake.keywords)
    if data.remake.func.__name__ == "from_arrays":
        return _from_arrays(**options)
    train, label, *test = data.remake.args
    roles = ColumnRoles(label, options["client"], options["features"])
    return _from_frames([train, *test], roles, {key: options[key] for key in options.keys() & _OF_ARRAYS})


def _from_frames(frames: Sequence[pd.DataFrame], roles: ColumnRoles, options: dict[str, Any]) -> Dataset:
    arrays, clients, inputs = earlier_arguments(options.get("name", "data"), frames, roles)
    if len(inputs["label"]) > 1:
        options = {"label_names": roles.label, **options}
    return _from_arrays(*arrays, clients=clients, **options).described(**inputs)


def _from_arrays(*arrays: Any, **options: Any) -> Dataset:
    """Call ``Dataset.from_arrays``, with texts for the same number, such as ``007`` and ``7``, as that number."""
    options |= dict(zip(ARRAYS, arrays, strict=False))
    if options.get("targets", "classes") == "classes":
        _merge_numbers(options, ["y_train", "y_test"])
        _merge_numbers(options, ["label_names"])
    _merge_numbers(options, ["clients"])
    return Dataset.from_arrays(**options | {"test_clients": None})


def _merge_numbers(options: dict[str, Any], keys: list[str]) -> None:
    """Replace the texts in some arguments by whole numbers, if all of them are such."""
    with suppress(TypeError, ValueError, OverflowError):
        given = {key: np.array(np.asarray(options[key]).tolist()) for key in keys if options.get(key) is not None}
        options |= {key: each.astype(np.int64) for key, each in given.items() if each.dtype.kind in "US"}


class _MergingNumbers:
    def _from_arrays(self, *arrays: Any, **options: Any) -> Dataset:
        return _from_arrays(*arrays, **options)


class _NpzFile(_MergingNumbers, NpzFile):
    """Only knows arrays by their standard names, so ``x_val`` is no test set."""

    @override
    def load(self, targets: str = "classes", encoding: Encoding | None = None) -> Dataset:
        where = f"data.path={self.path}"
        with opened_arrays(Path(self.path)) as archive:
            names = {name: name for name in (*ARRAYS, "client_train") if name in archive.files}
            _check_complete(where, ARRAYS[:2], names, [])
            arrays = read_arrays(archive, names, where)
        options = {"targets": targets, "shape": self.shape, "scaling": self.scaling, "name": where}
        clients = arrays.pop("client_train", None)
        return self._from_arrays(**arrays, clients=clients, **options)


class _ImageFolder(_MergingNumbers, ImageFolder):
    @override
    def load(self, encoding: Encoding | None = None) -> Dataset:
        parts = released_images(Path(self.path), self.clients)
        files = ImageFiles([each.path for part in parts for each in part], self.size, None, as_stored=True)
        labels = [[each.folders[self.clients] for each in part] for part in parts]
        clients = {"clients": [each.folders[0] for each in parts[0]]} if self.clients else {}
        return self._load_all(files, labels, clients, None, Counter()).described(kind="images", as_stored=True)


class _Leaf(_MergingNumbers, Leaf):
    @override
    def _read_images(self, paths: list[Path]) -> NDArray[Any]:
        return read_images(paths, self.size, as_stored=True)
