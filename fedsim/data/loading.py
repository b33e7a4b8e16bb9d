"""Converts the data that a problem gets to a :class:`~fedsim.data.dataset.Dataset`.

Users can give arrays, data frames, data sets of torch or Hugging Face, or a *source*: an object whose ``load()``
returns the data. A problem calls :func:`as_source` when it is created, which converts everything but sources, and
:func:`load_and_hash` when a run is prepared, which loads the sources.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from torch.utils.data import StackDataset

from fedsim.core.errors import ConfigError
from fedsim.data.batching.examples import is_indexable
from fedsim.data.batching.items import Items
from fedsim.data.batching.user_sets import NoTensorError, inputs_and_labels, is_array
from fedsim.data.dataset import FROM_FRAMES, Dataset, Source
from fedsim.data.hashing import content_sha256
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.fitting import FIT, fitting
from fedsim.data.preprocessing.target_kinds import target_kind

ARRAYS = ("x_train", "y_train", "x_test", "y_test")
"""Names of users' arrays, in npz files and elsewhere. A :class:`Dataset` has converted tensors, with the names
``train_x``, ``train_y``, ``test_x`` and ``test_y``."""


def as_source(data: Any, targets: str = "classes") -> Dataset | Source:
    """Convert ``data`` to a :class:`Dataset`. A source is returned unchanged, so that its data are loaded later.

    Args:
        data: one of these:

            - a :class:`Dataset` or a source
            - arrays ``(x, y)`` or ``(x_train, y_train, x_test, y_test)``, or a mapping with the last four names
            - a data set with a pair ``(x, y)`` or a mapping such as ``{"image": x, "label": y}`` at each position, such
              as those of torch and Hugging Face. With random transformations, several inputs or different lengths, it
              is read in batches, see :meth:`Dataset.from_examples`.
            - a pair ``(train, test)`` of such data sets, or a mapping with these names
        targets: kind of the labels, see :meth:`Dataset.from_arrays`.

    Raises:
        ConfigError: for any other object. The message names the objects that are allowed.
    """
    if isinstance(data, (Dataset, Source)) and not isinstance(data, type):  # the class of a source has load(), too
        return data
    if _is_huggingface(data):
        return Dataset.from_huggingface(data, targets=targets)
    parts = _train_and_test(data)
    try:
        arrays = [array for part in parts for array in inputs_and_labels(part)]
    except NoTensorError:
        return Dataset.from_examples(*parts, targets=targets, name=f"data={type(parts[0]).__name__}")
    try:
        return Dataset.from_arrays(*arrays, targets=targets)
    except ConfigError as error:
        with suppress(ConfigError):
            return _noted_as_unscaled(Dataset.from_arrays(*arrays, targets=targets, scaling="none"), str(error))
        raise


def unscaled_data(data: Any, targets: str, reason: str) -> Dataset:
    """As :func:`as_source` with ``scaling="none"``, for examples that could not be used as images for a ``reason``."""
    if _is_huggingface(data):
        converted = Dataset.from_huggingface(data, targets=targets, scaling="none")
    else:
        arrays = [array for part in _train_and_test(data) for array in inputs_and_labels(part)]
        converted = Dataset.from_arrays(*arrays, targets=targets, scaling="none")
    return _noted_as_unscaled(converted, reason)


def _noted_as_unscaled(data: Dataset, reason: str) -> Dataset:
    return data.described(f'read with scaling="none", since they cannot be used as images ({reason})')


def as_items(data: Any) -> Dataset | Source:
    """As :func:`as_source`, but by :meth:`Dataset.from_items`. Arrays ``(x, y)`` become a data set of pairs."""
    if isinstance(data, (Dataset, Source)) and not is_indexable(data):  # a data set may have its own load()
        return data
    parts = [data] if isinstance(data, list) else _train_and_test(data)
    for at, part in enumerate(parts):
        if isinstance(part, tuple) and all(map(is_array, part)):
            if len(set(map(len, part))) > 1:
                raise ConfigError("data: its arrays differ in length; for a test set, call Dataset.from_items")
            parts[at] = StackDataset(*part)
    return Dataset.from_items(*parts)


def _is_huggingface(data: Any) -> bool:
    train = data["train"] if isinstance(data, Mapping) and "train" in data else data
    return hasattr(train, "column_names")  # only data sets of Hugging Face have this attribute


def load_and_hash(
    source: Dataset | Source, targets: str = "classes", encoding: Encoding | None = None
) -> tuple[Dataset, str]:
    """Load the data set of a source, and return the data set and the SHA-256 of its content.

    Args:
        source: a source, or a data set, which is returned unchanged.
        targets: the kind of labels that the problem needs, see :meth:`Dataset.from_arrays`.
        encoding: the encoding of other data, which the result gets; None for its own.

    Raises:
        ConfigError: if the source loads an object that :func:`as_source` rejects, or labels of another kind.
    """
    data = source
    if isinstance(source, Dataset) and source.remake and FROM_FRAMES in vars(source) and encoding is None:
        if (FIT.get().on_public_rows and source.public_tests) or not FIT.get().scales_features:
            data = source.remake()
    elif not isinstance(source, Dataset):
        parameters = inspect.signature(source.load).parameters
        options = {key: value for key, value in (("targets", targets), ("encoding", encoding)) if key in parameters}
        data = as_source(source.load(**options), targets)
        encoding = None if "encoding" in options else encoding
    if not isinstance(data, Dataset):
        raise ConfigError(f"data: {type(source).__name__}.load() must return a Dataset, not another source")
    if data.targets != targets and not isinstance(data.train_x, Items):
        raise ConfigError(
            f"{data.name}: holds {target_kind(data.targets).description} (targets={data.targets}), but the problem "
            f"needs {target_kind(targets).description} (targets={targets})"
        )
    data = data if encoding is None else data.with_encoding(encoding)
    return data, content_sha256(data)


LOADER: ContextVar[Callable[[Any, str, Encoding | None], tuple[Dataset, str]]] = ContextVar(
    "loader", default=load_and_hash
)
"""The function by which problems load their data. A sweep sets one that shares the data among its runs."""


def load_for_run(source: Any, targets: str, encoding: Encoding | None) -> list[tuple[Dataset, str]]:
    """Return the result of :data:`LOADER` for this run, and for one without privacy, by which runs are compared."""
    fit, load = FIT.get(), LOADER.get()
    data, sha256 = plain = load(source, targets, encoding)
    fitted = data.fitted or Encoding()
    is_public = fit.on_public_rows and bool(data.public_tests)
    if fitted.fitted_on_test or (is_public and "characters" in fitted.inputs):
        # Without the encoding of an initial model, the settings may not suffice to read the data.
        with fitting(fit._replace(on_public_rows=False)), suppress(ConfigError):
            plain = load(source, targets, None)
    if is_public and encoding is None and data.pooled_statistics and not fitted.fitted_on_test:
        if (moments := data.test_moments) is None:  # they cannot be fitted again
            return [plain, plain]
        if data.moments is None:
            data = data.with_encoding(replace(data.encoding, moments=moments))
        else:
            data = data.with_moments(moments, pooled=True)
        sha256 = content_sha256(data)
    if is_public != fitted.fitted_on_test:
        data = replace(data, fitted=replace(data.fitted or fitted, fitted_on_test=is_public))
    return [(data, sha256), plain]


def _train_and_test(data: Any) -> list[Any]:
    """Return the part for training, and that for testing if there is one: a data set or a pair of arrays each.

    ``data`` has any of the forms that :func:`as_source` lists, except for a source and data sets of fedsim or Hugging
    Face.
    """
    if isinstance(data, Mapping):
        if all(name in data for name in ARRAYS):
            data = tuple(data[name] for name in ARRAYS)
        elif "train" in data:
            return [data[name] for name in ("train", "test") if name in data]
    if isinstance(data, (tuple, list)):
        if len(data) == 4 and all(is_array(each) for each in data):  # x_train, y_train, x_test, y_test
            return [(data[0], data[1]), (data[2], data[3])]
        if len(data) == 2 and not any(is_array(each) for each in data):  # a data set for training and one for testing
            return list(data)
    return [data]
