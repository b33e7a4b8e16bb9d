"""Data from a NumPy archive, or from a folder with one for each client."""

from __future__ import annotations

import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_choice, check_path, without_omegaconf
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.dataset import Dataset
from fedsim.data.files.client_folder import ClientFolder
from fedsim.data.files.pickled_arrays import pickled_arrays
from fedsim.data.files.reading import unreadable
from fedsim.data.files.splits import SPLITS, UNUSED_VALIDATION
from fedsim.data.image_source import ImageSource
from fedsim.data.limits import check_fits
from fedsim.data.loading import ARRAYS
from fedsim.data.preprocessing.encoding import SCALINGS, Encoding
from fedsim.data.splitting.assignment import known_test_clients
from fedsim.data.summary import listed

ROLES = {
    **dict.fromkeys(("x", "images", "image", "data", "features", "inputs"), "x"),
    **dict.fromkeys(("y", "labels", "label", "targets", "target"), "y"),
    "client": "client",
}
"""Whether an array has inputs, labels or clients, by a word in its name."""


class NpzFile(ImageSource):
    """Arrays in one npz file: ``x_train, y_train``, and optionally ``x_test, y_test``, ``client_train, client_test``.

    The last two contain the natural client of each example, such as its writer, as numbers or texts. If
    the file has no test examples, ``x_val, y_val`` or else a fifth of each class are for testing. The names of Keras
    (``x, y``) and MedMNIST (``train_images, train_labels``) are allowed, too.

    A folder has a file with ``x`` and ``y`` for each natural client, as PFLlib writes them: ``train/0.npz``,
    ``test/0.npz``, and so on.

    Images that PFLlib has normalised to the range -1 to 1 are not scaled again. PFLlib stores texts as padded sequences
    of tokens, which need a model with an embedding layer.

    Args:
        path: the npz file or the folder. Python objects other than PFLlib's dictionary of arrays are rejected, because
            loading them could run code.
        scaling: ``images`` standardises images, ``features`` each feature, ``all`` all values together, ``none``
            nothing: see :meth:`fedsim.Dataset.from_arrays`. Default: ``images``; for rows of other numbers with
            ``model=mlp`` or ``logistic``, ``features``.
        shape: shape of one example, such as ``[28, 28]``, if the file has flat rows of pixels; None keeps the rows.
        classes: all classes, in their order; None for the sorted labels, of which no two words differ only in case.

    Raises:
        ConfigError: if there is no such file; from :meth:`load` if the file does not contain these arrays.
    """

    def __init__(
        self, path: str | None = None, scaling: str | None = None, shape: list[int] | None = None,
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None, classes: list[str | int] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(augment, mean, std)
        if path is None:
            raise ConfigError("path=null: give the npz file that holds " + ", ".join(ARRAYS))
        self.path = str(check_path("path", path))
        if not (Path(self.path).is_file() or Path(self.path).is_dir()):
            raise ConfigError(f"path={self.path}: no such file")
        self.scaling = None if scaling is None else check_choice("scaling", scaling, SCALINGS)
        self.shape, self.classes = without_omegaconf((shape, classes))

    def load(self, targets: str = "classes", encoding: Encoding | None = None) -> Dataset:
        """Read the examples. The arguments are those of :meth:`fedsim.Dataset.from_arrays`."""
        where = f"data.path={self.path}"
        options = {"targets": targets, "shape": self.shape, "scaling": self.scaling, "name": where}
        if Path(self.path).is_dir():
            folder = ClientFolder(Path(self.path))
            arrays, labels, notes = folder.read(_examples_in), "y", folder.notes
            tested = arrays.pop("client_test", None)
            if targets == "classes" and encoding is None and self.classes is None:
                options["label_names"] = folder.classes(arrays)
        else:
            with opened_arrays(Path(self.path)) as archive:
                names, notes = _chosen(where, archive.files)
                arrays = read_arrays(archive, {key: names[key] for key in names if key != "client_test"}, where)
                tested, labels = _test_clients(archive, names, len(arrays.get("y_test", ()))), names["y_train"]
        options |= {"clients": arrays.pop("client_train", None), "classes": self.classes}
        if (y := arrays["y_train"]).ndim == 2 and targets == "classes" and _has_several_labels(y):
            raise ConfigError(
                f"{where}: an example has any number of {y.shape[1]} labels in {labels}; add problem.targets=multilabel"
            )
        return self._from_arrays(*arrays.values(), **options, encoding=encoding, test_clients=tested).described(*notes)


def _examples_in(path: Path) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the inputs and the labels in the file of one client."""
    where = f"data.path={path}"
    with opened_arrays(path) as archive:
        found = [[name for name in archive.files if (standard_name(name) or " ")[0] == role] for role in "xy"]
        if list(map(len, found)) != [1, 1]:
            raise ConfigError(f"{where}: must have one array x and one array y; it has {listed(archive.files)}")
        x, y = read_arrays(archive, {"x": found[0][0], "y": found[1][0]}, where).values()
    if not (x.ndim and y.ndim and len(x) == len(y)):
        raise ConfigError(f"{where}: x is {list(x.shape)}, and y {list(y.shape)}; give one label for each example")
    return x, y


def _test_clients(archive: Any, names: Mapping[str, str], count: int) -> Any:
    """Return the array ``client_test``; None without one. An unusable one is left out with a warning."""
    if "client_test" not in names:
        return None
    with suppress(ConfigError):
        ids = known_test_clients(*read_arrays(archive, {"client_test": names["client_test"]}, "").values())
        if ids is not None and len(ids) == count:
            return ids
    warn_once(f"{names['client_test']} left out: must be one number or text for each of {count} test examples")
    return None


def has_test_arrays(path: Path) -> bool:
    """Return whether :class:`NpzFile` finds test examples in a file, and so does not split its training examples."""
    if path.is_dir():
        return "test" in ClientFolder(path).files
    with opened_arrays(path) as archive:
        return "x_test" in _chosen(f"data.path={path}", archive.files)[0]


def _has_several_labels(y: NDArray[Any]) -> bool:
    return y.shape[1] > 1 and y.dtype.kind in "fiub" and bool(np.isin(y, (0, 1)).all() and (y.sum(1) != 1).any())


def standard_name(name: str) -> str | None:
    """Return ``x_train`` for ``train_images``, ``X_train``, ``trainX`` or ``x``, and so on; None for other names."""
    words = _words(name)
    roles, parts = ([table[word] for word in words if word in table] for table in (ROLES, SPLITS))
    if len(roles) != 1 or len(parts) > 1 or len(words) != 1 + len(parts):
        return None
    return f"{roles[0]}_{parts[0] if parts else 'train'}"


def _words(name: str) -> list[str]:
    return re.split(r"[_\- ]", re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=^[XYxy])(?=[TVtv])", "_", name).lower())


def _chosen(where: str, names: list[str]) -> tuple[dict[str, str], list[str]]:
    """Return the names of the arrays that are used, in the order of ``ARRAYS``, and notes about the others."""
    found = _by_standard_name(where, names)
    if not {"x_test", "y_test"} & set(found) and {"x_val", "y_val"} <= set(found):
        found |= {"x_test": found.pop("x_val"), "y_test": found.pop("y_val")}
    is_tested = {"x_test", "y_test"} & set(names) or {"x_test", "y_test"} <= set(found)
    needed = ARRAYS if is_tested else ARRAYS[:2]
    clients = ("client_train", "client_test")[: 2 if is_tested and "client_train" in found else 1]
    used = {key: found[key] for key in (*needed, *clients) if key in found}
    others = [name for name in names if name not in used.values()]
    _check_complete(where, needed, used, others)
    validation = [found[key] for key in ("x_val", "y_val") if key in found and is_tested]
    if validation:
        warn_once(f"{where}: {listed(validation)} left out")
    return used, _notes(used, others, validation)


def _by_standard_name(where: str, names: list[str]) -> dict[str, str]:
    """Return the names of the arrays that hold inputs, labels or clients, by their :func:`standard_name`."""
    found: dict[str, str] = {}
    for name in names:
        standard = standard_name(name)
        # Beside x_train, an array `labels` may hold anything, such as the names of the classes.
        is_extra = "x_train" in names and name != standard and not any(word in SPLITS for word in _words(name))
        if standard is None or is_extra or (name != standard and standard in names):
            continue
        if found.setdefault(standard, name) != name:
            raise ConfigError(f"{where}: both {found[standard]} and {name} could be {standard}; keep one of them")
    return found


def _check_complete(where: str, needed: Sequence[str], used: Mapping[str, str], others: list[str]) -> None:
    if missing := [key for key in needed if key not in used]:
        hint = f"; it has {', '.join(others)}" if others else ""
        raise ConfigError(f"{where}: no array {missing[0]} in it; it needs {', '.join(needed)}{hint}")


def _notes(used: Mapping[str, str], others: list[str], validation: list[str]) -> list[str]:
    """Return lines about the arrays that are used and the ``others``, among which are those for ``validation``."""
    notes = [f"arrays {', '.join(name if name == key else f'{name} as {key}' for key, name in used.items())}"]
    if validation:
        notes.append(f"left out {listed(validation)}: {UNUSED_VALIDATION}")
    if unknown := [name for name in others if name not in validation]:
        notes.append(f"left out {listed(unknown)}: not inputs, labels or clients by name")
    return notes


@contextmanager
def opened_arrays(path: Path) -> Iterator[Any]:
    """Open an npz file, and convert the errors of reading it to a :class:`ConfigError`."""
    try:
        archive = np.load(path, allow_pickle=False, mmap_mode="r")
        if not isinstance(archive, np.lib.npyio.NpzFile):
            raise ValueError("it holds one bare array")
        with archive:
            yield pickled_arrays(archive, path) or archive
    except ConfigError:
        raise
    except (OSError, ValueError, EOFError, MemoryError, zipfile.BadZipFile, zlib.error) as error:
        reason = error_text(error)
        if "allow_pickle" in reason:  # numpy's message for Python objects, and for files of any other format
            if zipfile.is_zipfile(path):
                reason = "it holds Python objects; save numbers, and texts with astype(str)"
            else:
                reason = "it is another file"
        raise unreadable(path, "an npz file of plain arrays", reason) from None


def read_arrays(archive: Any, names: Mapping[str, str], where: str) -> dict[str, NDArray[Any]]:
    """Read the arrays with some ``names`` in an open npz file, and return them under the keys of these names."""
    members = [each for each in archive.zip.infolist() if each.filename.removesuffix(".npy") in names.values()]
    remedy = "save fewer or smaller examples, or read them in batches by Dataset.from_examples"
    check_fits(where, "its arrays", sum(each.file_size for each in members), remedy)
    arrays = {key: archive[name] for key, name in names.items()}
    if not all(isinstance(each, np.ndarray) for each in arrays.values()):
        raise ValueError("it holds other files than arrays")
    return arrays
