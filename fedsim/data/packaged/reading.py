"""Reads the data files of installed packages, without importing the packages."""

from __future__ import annotations

import hashlib
import importlib.util
import io
import lzma
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.disk.safe_pickle import unpickled
from fedsim.core.errors import ConfigError
from fedsim.data.public import PUBLIC, how_to_get

if TYPE_CHECKING:
    import pandas as pd

Features = NDArray[np.float64]

IMPORT_NAMES = {"scikit-learn": "sklearn"}
"""Names of packages in Python, where they differ from the names for pip."""


def package_path(data: str, relative_path: str) -> Path:
    """Return the path of a file or folder in the package that contains a public data set.

    Args:
        data: name of the data in ``PUBLIC``.
        relative_path: path of the file or folder, relative to the package.

    Raises:
        ConfigError: if the package is not installed, or does not contain the path.
    """
    name = PUBLIC[data].package.partition("==")[0]
    spec = importlib.util.find_spec(IMPORT_NAMES.get(name, name))
    for place in (spec and spec.submodule_search_locations) or ():
        if (path := Path(place, relative_path)).exists():
            return path
    raise ConfigError(f"data={data}: needs the package {name}: {how_to_get(data)}")


def read_csv(
    data: str, relative_path: str, shape: tuple[int, int], *, dtype: type = float, skip: int = 0
) -> NDArray[Any]:
    """Read a csv file in an installed package as ``[rows, columns]``.

    Args:
        data: name of the data in ``PUBLIC``.
        relative_path: path of the file, relative to the package.
        shape: expected numbers of rows and columns.
        dtype: type to which all cells are converted.
        skip: number of rows to leave out at the top.

    Raises:
        ConfigError: if the package is not installed, or the file has another shape.
    """
    path = package_path(data, relative_path)
    try:
        cells: NDArray[Any] = np.loadtxt(path, dtype, comments=None, delimiter=",", skiprows=skip, ndmin=2)
    except (OSError, ValueError, EOFError, zlib.error):
        cells = np.empty((0, 0))  # rejected below, because its shape is wrong
    if cells.shape != shape:
        raise unexpected_file(data, path)
    return cells


def read_bytes(data: str, relative_path: str, sha256: str) -> bytes:
    """Read a file in an installed package.

    Args:
        data: name of the data in ``PUBLIC``.
        relative_path: path of the file, relative to the package.
        sha256: expected SHA-256 of the file.

    Raises:
        ConfigError: if the package is not installed, or the file has another SHA-256.
    """
    path = package_path(data, relative_path)
    content = path.read_bytes()
    if hashlib.sha256(content).hexdigest() != sha256:
        raise unexpected_file(data, path)
    return content


def read_frame(data: str, relative_path: str, sha256: str) -> pd.DataFrame:
    """Read a data frame in an installed package, without running any code that the file names.

    The file is a pickle that is compressed with xz. Arguments and errors are those of :func:`read_bytes`.
    """
    import pandas as pd

    return pd.DataFrame(unpickled(io.BytesIO(lzma.decompress(read_bytes(data, relative_path, sha256)))))


def unexpected_file(data: str, path: Path) -> ConfigError:
    """Return the error for a file with unexpected content, such as the file of another version of the package."""
    return ConfigError(f"data={data}: {path} is not the file of {PUBLIC[data].package}: {how_to_get(data)}")
