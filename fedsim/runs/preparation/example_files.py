"""Reads a further table, image folder or npz file with the columns, scaling and classes of a run's data."""

from __future__ import annotations

import contextlib
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedsim.core.errors import ConfigError
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.data.files import ImageFolder, NpzFile, TableFile
from fedsim.data.files.client_folder import client_files
from fedsim.data.files.image_paths import labelled_images
from fedsim.data.files.npz import has_test_arrays
from fedsim.data.findings import MisfitError
from fedsim.data.loading import load_and_hash
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.tables.reading.folders import find_files
from fedsim.data.tables.settings import as_list

TABLE, IMAGES, ARRAYS = (f"fedsim.data.files.{name}" for name in ("TableFile", "ImageFolder", "NpzFile"))

SERVER_ONLY = ("client", "clients", "group", "time", "hold_out")
"""Settings of the server's data that divide them among clients and parts. All examples of a node are one client's."""

TEST_ROWS = ("test_share", "folds", "fold")
"""Settings that choose the test rows of the server's table. A user's reader may have others of these names."""


def read_examples(file: Path, configured: Mapping[str, Any], encoding: Encoding, build: Callable[..., Any]) -> Dataset:
    """Return the examples of a node or of the server as training examples, except a test part that the path has.

    Args:
        file: a table, a folder with one folder of images per class, or an npz file.
        configured: the settings of the run's ``data``, such as the label column.
        encoding: the encoding of the run's data.
        build: returns the reader, given its settings and their key.

    Raises:
        ConfigError: if the examples cannot be read, or do not fit the encoding.
    """
    settings = {**_source_settings(file, configured, encoding), "path": str(file)}
    source = build(settings, "data")
    group = [each for each in as_list(configured.get("group")) if each != configured.get("client")]
    if group and isinstance(source, TableFile) and _has_test_part(file, source):
        try:
            grouped = load_and_hash(build(settings | {"group": group}, "data"), encoding.targets, encoding)[0]
            return replace(grouped, ties=None)
        except MisfitError as error:
            if error.misfit.kind != "lacking":  # a site need not have the server's ids
                raise
    data, _ = load_and_hash(source, encoding.targets, encoding)
    # Readers set a fifth aside for testing, or use the same examples twice if there are too few.
    if _has_test_part(file, source) or len(data.test_y) == len(data.train_y):
        return data
    train, test = data.train_x, data.test_x
    inputs: Any
    if isinstance(train, Examples) and isinstance(test, Examples):
        inputs = replace(train, rows=np.concatenate([train.rows, test.rows]))
    else:
        inputs = torch.cat([train, test])
    return replace(data, train_x=inputs, train_y=torch.cat([data.train_y, data.test_y]), train_ids=None)


def has_test_part(file: Path, configured: Mapping[str, Any], encoding: Encoding, build: Callable[..., Any]) -> bool:
    """Return whether the test examples that :func:`read_examples` returns are none of its training examples."""
    return _has_test_part(file, build({**_source_settings(file, configured, encoding), "path": str(file)}, "data"))


def _source_settings(file: Path, configured: Mapping[str, Any], encoding: Encoding) -> dict[str, Any]:
    """Return the class and the settings of the reader of a file: the server's, if it reads this kind of file."""
    has_folders = file.is_dir() and any(each.is_dir() and each.name[0] != "." for each in file.iterdir())
    target = IMAGES if has_folders and len(encoding.shape) == 3 else TABLE
    if file.suffix.lower() == ".npz" or (has_folders and "train" in client_files(file)):
        target = ARRAYS
    is_other_reader = "path" in configured and configured["_target_"] not in (TABLE, IMAGES, ARRAYS)
    if configured["_target_"] == target or (is_other_reader and not configured["_target_"].startswith("fedsim.")):
        left_out = SERVER_ONLY + (TEST_ROWS if configured["_target_"] == TABLE else ())
        return {key: value for key, value in configured.items() if key not in left_out}
    augment = configured.get("augment") if target != TABLE else None
    return {"_target_": target, **({"augment": augment} if augment else {})}


def _has_test_part(file: Path, source: object) -> bool:
    """Return whether the reader ``source`` has taken its test examples from a part of a folder or an npz file."""
    if isinstance(source, ImageFolder):
        return len(labelled_images(file, source.clients)[0]) > 1
    if isinstance(source, NpzFile):
        return has_test_arrays(file)
    if file.is_dir():
        with contextlib.suppress(ConfigError):  # it has no tables
            if find_files(str(file)).test:
                return True
        names = [each.name.lower() for each in file.iterdir()]
    elif file.suffix.lower() == ".npz":
        with zipfile.ZipFile(file) as archive:
            names = [name.lower() for name in archive.namelist()]
    else:
        return False
    # A user's reader does not tell, so the names decide.
    is_named = any("train" in name for name in names) and any("test" in name or "val" in name for name in names)
    return is_named and not isinstance(source, TableFile)
