"""Data from a NumPy archive."""

from __future__ import annotations

import zipfile
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_choice, check_path
from fedsim.core.errors import ConfigError
from fedsim.data.dataset import ARRAYS, SCALINGS, Dataset
from fedsim.data.files.reading import unreadable
from fedsim.data.image_source import ImageSource

if TYPE_CHECKING:
    pass


class NpzFile(ImageSource):
    """Arrays in one npz file: ``x_train, y_train``, and optionally ``x_test, y_test`` and ``client_train``.

    ``client_train`` contains the natural client of each training example, such as its writer, as numbers or texts. If
    the file has no test examples, a fifth of each class is for testing.

    Args:
        path: the npz file. Python objects in it are rejected, because loading them could run code.
        scaling: ``images`` standardises images, ``features`` each feature, ``all`` all values together, ``none``
            nothing: see :meth:`fedsim.Dataset.from_arrays`.
        shape: shape of one example, such as ``[28, 28]``, if the file has flat rows of pixels; None keeps the rows.

    Raises:
        ConfigError: if there is no such file; from :meth:`load` if the file does not contain these arrays.
    """

    def __init__(
        self, path: str | None = None, scaling: str = "images", shape: list[int] | None = None,
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(augment, mean, std)
        if path is None:
            raise ConfigError("path=null: give the npz file that holds " + ", ".join(ARRAYS))
        self.path = str(check_path("path", path))
        if not Path(self.path).is_file():
            raise ConfigError(f"path={self.path}: no such file")
        self.scaling = check_choice("scaling", scaling, SCALINGS)
        self.shape = shape

    def load(self, targets: str = "classes") -> Dataset:
        """Read the examples. ``targets`` is the kind of their labels, see :meth:`fedsim.Dataset.from_arrays`."""
        where = f"data.path={self.path}"
        arrays, others = self._read()
        needed = ARRAYS if {"x_test", "y_test"} & set(arrays) else ARRAYS[:2]
        missing = [name for name in needed if name not in arrays]
        if missing:
            hint = f"; it has {', '.join(others)}" if others else ""
            raise ConfigError(f"{where}: no array {missing[0]} in it; it needs {', '.join(needed)}{hint}")
        clients = arrays.pop("client_train", None)
        return self._from_arrays(
            *arrays.values(), clients=clients, targets=targets, shape=self.shape, scaling=self.scaling, name=where
        )

    def _read(self) -> tuple[dict[str, NDArray[Any]], list[str]]:
        """Read the arrays that :meth:`load` uses, in the order of ``ARRAYS``. Also return the names of other arrays."""
        names = (*ARRAYS, "client_train")
        try:
            archive = np.load(self.path, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it holds one bare array")
            with archive:
                arrays = {name: archive[name] for name in names if name in archive.files}
                others = [name for name in archive.files if name not in names]
            if not all(isinstance(each, np.ndarray) for each in arrays.values()):
                raise ValueError("it holds other files than arrays")
        except (OSError, ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
            reason = str(error).partition("\n")[0]
            if "allow_pickle" in reason:  # numpy's message for Python objects, and for files of any other format
                if zipfile.is_zipfile(self.path):
                    reason = "it holds Python objects; save numbers, and texts with astype(str)"
                else:
                    reason = "it is another file"
            raise unreadable(Path(self.path), "an npz file of plain arrays", reason) from None
        return arrays, others
