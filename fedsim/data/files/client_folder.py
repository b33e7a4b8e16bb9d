"""A folder with an npz file for each client, in PFLlib's layout: ``train/0.npz``, ``test/0.npz``, ``config.json``."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.disk.files import open_plain
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.files.reading import unreadable
from fedsim.data.files.splits import SPLITS, UNUSED_VALIDATION
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.arrays import item_type
from fedsim.data.summary import counted, listed


def client_files(folder: Path) -> dict[str, dict[str, Path]]:
    """Return the npz files by part and by client. Parts without such files are left out."""
    found: dict[str, dict[str, Path]] = {}
    for file in sorted(folder.glob("*/*.[nN][pP][zZ]"), key=lambda each: (len(each.stem), each)):  # 2 before 10
        part = SPLITS.get(file.parent.name.lower())
        if part is None or file.name.startswith("."):
            continue
        if (first := found.setdefault(part, {}).setdefault(file.stem, file)) != file:
            raise ConfigError(f"data.path={folder}: both {first} and {file} could be one client's; keep one of them")
    return found


class ClientFolder:
    """The files that are read, by part and by client, and notes about the others."""

    def __init__(self, folder: Path) -> None:
        self._where, self.files, self.notes = f"data.path={folder}", client_files(folder), list[str]()
        if "train" not in self.files:
            raise ConfigError(
                f"{self._where}: has no train/*.npz; give one npz file, or a folder with train/0.npz, test/0.npz and "
                "so on. For other layouts, call fedsim.Dataset.from_clients"
            )
        validation = self.files.pop("val", None)
        if validation and "test" in self.files:
            self.notes.append(f"left out the files for validation: {UNUSED_VALIDATION}")
            warn_once(f"{self._where}: the files for validation are left out")
        elif validation:
            self.files["test"] = validation
        self._numbers = _whole_numbers_in(folder / "config.json")
        if "num_clients" in self._numbers and all(map(str.isdecimal, self.files["train"])):
            self._keep_clients(self._numbers["num_clients"])

    def _keep_clients(self, count: int) -> None:
        """Leave out further files. PFLlib does not delete them if it divides the same examples among fewer clients."""
        if len(self.files["train"]) == count:
            return
        for part, files in self.files.items():
            self.files[part] = {name: each for name, each in files.items() if name.isdecimal() and int(name) < count}
            if stale := [each.name for name, each in files.items() if name not in self.files[part]]:
                warn_once(f"{self._where}: config.json has num_clients={count}, so {listed(stale)} are left out")
        if (found := len(self.files["train"])) < count:
            warn_once(f"{self._where}: config.json has num_clients={count}, but train has {counted(found, 'file')}")

    def read(self, examples_in: Callable[[Path], tuple[NDArray[Any], NDArray[Any]]]) -> dict[str, NDArray[Any]]:
        """Return ``x_train, y_train, client_train``, and the same for testing, given the reader of one file."""
        arrays, size = {}, 0
        first: tuple[Path, str] | None = None
        for part in sorted(self.files, reverse=True):
            examples = {}
            for client, file in self.files[part].items():
                x, y = examples_in(file)
                size += x.nbytes
                check_fits(self._where, "its arrays", 2 * size)
                if not len(y):
                    warn_once(f"{self._where}: {file.parent.name}/{file.name} has no examples")
                    continue
                first = first or (file, _form(x, y))
                if _form(x, y) != first[1]:
                    raise ConfigError(f"data.path={file}: has {_form(x, y)}, but {first[0]} {first[1]}; save all alike")
                examples[client] = x, y
            if not examples:
                raise ConfigError(f"{self._where}: has no examples in {part}; add some")
            arrays[f"x_{part}"], arrays[f"y_{part}"] = map(np.concatenate, zip(*examples.values(), strict=True))
            arrays[f"client_{part}"] = np.repeat(list(examples), [len(y) for _, y in examples.values()])
        return arrays

    def classes(self, arrays: Mapping[str, NDArray[Any]]) -> range | None:
        """Return the classes that ``config.json`` states, if all labels are among them. Some may have no examples."""
        labels = np.concatenate([each for name, each in arrays.items() if name.startswith("y_")])
        count = self._numbers.get("num_classes", 0)
        if labels.dtype.kind in "fiu" and labels.ndim == 1 and 0 <= labels.min() <= labels.max() < count <= 10**6:
            return range(count)
        return None


def _form(x: NDArray[Any], y: NDArray[Any]) -> str:
    """Return what the examples of all files must have in common. Bytes are pixels, and other numbers may not be."""
    inputs = item_type(x) if x.dtype.kind not in "fi" else "numbers"
    labels = "texts" if y.dtype.kind in "US" else "numbers"
    return f"inputs {list(x.shape[1:])} of {inputs} and labels {list(y.shape[1:])} of {labels}"


def _whole_numbers_in(path: Path) -> dict[str, int]:
    """Return the positive whole numbers in ``config.json``, which is optional."""
    if not path.is_file():
        return {}
    try:
        with open_plain(path) as file:
            return {key: each for key, each in json.load(file).items() if type(each) is int and each > 0}
    except (OSError, ValueError, AttributeError, RecursionError) as error:
        raise unreadable(path, "PFLlib's settings", f"{error_text(error)}; correct or delete it") from None
