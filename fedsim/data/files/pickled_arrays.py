"""Reads an npz file whose only entry is a pickled dictionary of arrays, as PFLlib's are, without running code."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.disk.safe_pickle import unpickled
from fedsim.core.errors import error_text
from fedsim.data.files.reading import unreadable
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.arrays import as_array


class PickledArrays(dict[str, NDArray[Any]]):
    """The arrays of the dictionary, with the attributes of NumPy's open archive."""

    def __init__(self, arrays: dict[str, NDArray[Any]], archive: Any) -> None:
        super().__init__(arrays)
        self.files, self.zip = list(arrays), archive.zip


def pickled_arrays(archive: Any, path: Path) -> PickledArrays | None:
    """Return the arrays in an open npz file that ``np.savez(file, data={"x": ..})`` has written; None for others."""
    if archive.zip.namelist() != ["data.npy"]:
        return None
    with archive.zip.open("data.npy") as file:
        npy = np.lib.format
        read_header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
        shape, _, dtype = read_header(file)
        if shape or not dtype.hasobject:
            return None
        check_fits(f"data.path={path}", "its arrays", 2 * archive.zip.getinfo("data.npy").file_size)
        try:
            (content,) = unpickled(file)
            values = {str(name): each for name, each in content.items()}
        except Exception as error:  # a damaged pickle can cause any error
            reason = f"it holds Python objects other than a dictionary of numbers: {error_text(error)}"
            raise unreadable(path, "an npz file of plain arrays", reason) from None
    x = values.get("x")
    # PFLlib's texts are pairs of padded tokens and their number. The reader of pickles has flattened these pairs.
    if isinstance(x, list) and x and isinstance(x[0], list) and {type(each) for each in x[1::2]} == {int}:
        values["x"] = x[::2]
    arrays = {name: as_array(f"data.path={path}: {name}", each) for name, each in values.items()}
    return PickledArrays(arrays, archive)
