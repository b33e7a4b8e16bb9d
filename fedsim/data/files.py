"""Sources that load data from files of the user: npz files, tables, folders of images, and the json files of LEAF.

Each class is a choice of the configuration group ``data``. Its constructor checks that the files exist, and ``load()``
reads the files when a run is prepared. LEAF is a benchmark of federated data sets, whose examples have natural clients.
"""

from __future__ import annotations

import gzip
import io
import json
import re
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.core.checks import (
    ConfigError,
    check_bool,
    check_choice,
    check_int,
    check_optional_int,
    check_path,
    error_text,
)
from fedsim.data.arrays import Bytes
from fedsim.data.dataset import ARRAYS, SCALED, SCALINGS, Dataset

if TYPE_CHECKING:
    import pandas as pd


def unreadable(path: Path, wanted: str, reason: str) -> ConfigError:
    """Return the error for a file that does not have the format ``wanted``."""
    return ConfigError(f"data.path={path}: cannot be read as {wanted} ({reason})")


class NpzFile:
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

    def __init__(self, path: str | None = None, scaling: str = "images", shape: list[int] | None = None) -> None:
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
        return Dataset.from_arrays(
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


# ---- tables ------------------------------------------------------------------------------------------


class TableFile:
    """A table with one row per example, in a CSV or parquet file.

    A column of texts becomes one 0/1 feature for each of its values. The values of a CSV file may be separated by
    commas, semicolons, tabs or vertical bars. Row numbers that pandas has written are not used as a feature.

    Args:
        path: a file whose name ends in ``.csv``, ``.tsv``, ``.txt`` (also with ``.gz``) or ``.parquet``; or a folder
            with files whose names begin with ``train`` and ``test``. If there is no test file, a fifth of each class is
            for testing.
        label: column that the model learns to predict, or a list of columns; None for the column ``label``, ``labels``,
            ``target`` or ``y``.
        client: column with the natural client of each example, for ``partition=natural``; None if there is none.
        features: columns with the inputs of the model; None for all other columns.
        scaling: ``features`` standardises each feature, which most tables need; ``images`` only rows of pixels, ``all``
            all values together, ``none`` nothing: see :meth:`fedsim.Dataset.from_arrays`.
        shape: shape of one example, such as ``[28, 28]``, if the features are pixels; None keeps the rows.

    Raises:
        ConfigError: if there is no such file; from :meth:`load` if the file cannot be read or lacks a column.
    """

    def __init__(
        self,
        path: str | None = None,
        label: list[str] | str | None = None,
        client: str | None = None,
        features: list[str] | None = None,
        scaling: str = "images",
        shape: list[int] | None = None,
    ) -> None:
        if path is None:
            raise ConfigError("path=null: give a CSV or parquet file, or a folder with train.csv and test.csv, say")
        self.path = str(check_path("path", path))
        if not Path(self.path).exists():
            raise ConfigError(f"path={self.path}: no such file")
        self.label, self.client, self.features = label, client, features
        self.scaling = check_choice("scaling", scaling, SCALINGS)
        self.shape = shape

    def load(self, targets: str = "classes") -> Dataset:
        """Read the table. ``targets`` is the kind of the labels, see :meth:`fedsim.Dataset.from_arrays`."""
        import pandas as pd

        path = Path(self.path)
        train_files, test_files = [path], []
        if path.is_dir():
            train_files, test_files = (
                sorted(each for each in path.glob(f"{part}*") if _table_kind(each)) for part in ("train", "test")
            )
            if not train_files:
                raise ConfigError(f"data.path={path}: there is no table in it whose name begins with train")
        train, *test = (
            pd.concat([read_table(each) for each in files], ignore_index=True)
            for files in (train_files, test_files)
            if files
        )
        return Dataset.from_frame(
            train,
            self.label,
            *test,
            client=self.client,
            features=self.features,
            targets=targets,
            shape=self.shape,
            scaling=self.scaling,
            name=f"data.path={path}",
        )


MISSING = ["", "#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "n/a", "nan", "null"]
"""Missing values in a CSV file. For pandas, ``None`` is one, too, but it is more often a class or a category."""


def _table_kind(path: Path) -> str:
    """``parquet`` or ``csv``, according to the end of the file's name; empty for files that are no tables."""
    name = path.name.lower().removesuffix(".gz")
    if name.endswith((".csv", ".tsv", ".txt")):
        return "csv"
    return "parquet" if name.endswith(".parquet") else ""


def read_table(path: Path) -> pd.DataFrame:
    """Read the table in a CSV or parquet file.

    Raises:
        ConfigError: if the file cannot be read, or has no rows.
    """
    import pandas as pd

    kind = _table_kind(path)
    if not kind:
        raise ConfigError(f"data.path={path}: must end in .csv, .tsv, .txt or .parquet")
    try:
        frame = pd.read_parquet(path) if kind == "parquet" else _read_csv(path)
    except Exception as error:  # pandas raises many types of errors
        raise unreadable(path, f"a {kind} table", error_text(error)) from None
    if not len(frame):
        raise ConfigError(f"data.path={path}: has no rows")
    return frame


def _read_csv(path: Path) -> pd.DataFrame:
    import pandas as pd

    content = path.read_bytes()
    text = (gzip.decompress(content) if path.suffix.lower() == ".gz" else content).decode("utf-8-sig")
    # Spreadsheets write a first line such as "sep=;", and separators in empty rows.
    text = re.sub(r"\Asep=.\r?\n|^[,;\t| ]+\r?\n", "", text, flags=re.M)
    header = text[: text.find("\n")]
    separator = max(",;\t|", key=header.count)
    # In countries with a decimal comma, values are separated by semicolons. Such files contain numbers such as 1,5.
    decimal_comma = separator == ";" and re.search(r"(^|;)-?\d+,\d+(;|$)", text[:100_000], re.M) is not None
    # By default, pandas before version 3 may read the last digit of a number incorrectly.
    exact: dict[str, Any] = {} if int(pd.__version__.partition(".")[0]) > 2 else {"float_precision": "round_trip"}
    frame = pd.read_csv(
        io.StringIO(text),
        sep=separator,
        decimal="," if decimal_comma else ".",
        skipinitialspace=True,
        keep_default_na=False,
        na_values=MISSING,
        **exact,
    )
    frame.columns = frame.columns.str.strip()
    for name in frame.columns:
        if frame.columns.is_unique and pd.api.types.infer_dtype(frame[name], skipna=True) == "string":
            frame[name] = frame[name].str.strip()
    # A column without a name is empty if rows end with a separator, and has row numbers if pandas has written the file.
    unnamed = [name for name in frame.columns if str(name).startswith("Unnamed: ")]
    useless = [each for each in unnamed if frame[each].isna().all() or np.array_equal(frame[each], frame.index)]
    useful: pd.DataFrame = frame.drop(columns=useless)
    return useful


# ---- images ------------------------------------------------------------------------------------------

IMAGE_SUFFIXES = (".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")


class ImageFolder:
    """Images in one folder per class, such as ``cats/1.png`` and ``dogs/1.jpg``.

    All images get one channel if all are grey, otherwise three channels. Transparency is ignored. The classes are
    numbered in the sorted order of their folders' names.

    Args:
        path: the folder that contains the folders of the classes. It may instead contain the folders ``train`` and
            ``test``, each with one folder per class.
        size: height and width in pixels to which images are resized, one number or two; None if all images have the
            same size.
        clients: whether there is one folder per natural client around the folders of classes, such as
            ``anna/cats/1.png``.
        scaling: ``images`` standardises each channel, ``none`` keeps the values 0 to 255: see
            :meth:`fedsim.Dataset.from_arrays`.

    Raises:
        ConfigError: if there is no such folder; from :meth:`load` if an image cannot be read.
    """

    package = "pillow"
    """The package that reads images; runs record its version."""

    def __init__(
        self,
        path: str | None = None,
        size: list[int] | int | None = None,
        clients: bool = False,
        scaling: str = "images",
    ) -> None:
        if path is None:
            raise ConfigError("path=null: give the folder that holds a folder of images for each class")
        self.path = str(check_path("path", path))
        if not Path(self.path).is_dir():
            raise ConfigError(f"path={self.path}: no such folder")
        self.size = check_size(size)
        self.clients = check_bool("clients", clients)
        self.scaling = check_choice("scaling", scaling, SCALINGS)

    def load(self) -> Dataset:
        """Read the images, in the sorted order of their paths."""
        root, name = Path(self.path), f"data.path={self.path}"
        folders = [root / "train", root / "test"] if (root / "train").is_dir() else [root]
        # The paths of the training images, then those of the test images if there are any.
        parts = [self._image_paths(folder) for folder in folders if folder.is_dir()]
        # All parts are read together, because all images must have the same size and number of channels.
        images = read_images([path for paths in parts for path in paths], self.size)
        train_count = len(parts[0])
        arrays: list[Any] = [images[:train_count], _folder_names(parts[0])]
        if len(parts) > 1:
            arrays += [images[train_count:], _folder_names(parts[1])]
        clients = _folder_names([path.parent for path in parts[0]]) if self.clients else None
        return Dataset.from_arrays(*arrays, clients=clients, scaling=self.scaling, name=name)

    def _image_paths(self, folder: Path) -> list[Path]:
        """Return the sorted paths of all images in the folders of classes, and reject a folder without images."""
        paths = sorted(folder.glob("*/*/*" if self.clients else "*/*"))
        images = [each for each in paths if each.suffix.lower() in IMAGE_SUFFIXES]
        if not images:
            wanted = "CLIENT/CLASS/IMAGE.png" if self.clients else "CLASS/IMAGE.png"
            raise ConfigError(f"data.path={folder}: holds no images, must hold {wanted}")
        return images


def _folder_names(paths: Sequence[Path]) -> list[str]:
    """Return the name of the folder that contains each file or folder."""
    return [path.parent.name for path in paths]


def check_size(size: Any) -> list[int] | None:
    """Check the ``size`` of images, one number or two, and return height and width."""
    if size is None:
        return None
    sizes = list(size) if isinstance(size, (list, tuple)) else [size, size]
    if len(sizes) != 2:
        raise ConfigError(f"size={size}: must be one number, or height and width")
    return [check_int("size", each, minimum=1, maximum=10_000) for each in sizes]


def read_images(paths: Sequence[Path], size: Sequence[int] | None) -> Bytes:
    """Read images as ``[n, channels, height, width]``, with one channel if all images are grey, otherwise three.

    Args:
        paths: the files, in any format that Pillow reads.
        size: height and width in pixels to which images are resized; None if all images have the same size.

    Raises:
        ConfigError: for files that are no images of 8 bits per channel, and, without ``size``, for images of different
            sizes.
    """
    try:
        from PIL import Image
    except ImportError:
        raise ConfigError("data: images need the package Pillow: pip install pillow") from None
    images: list[Bytes] = []
    for path in paths:
        try:
            with Image.open(path) as file:
                if file.mode[0] in "IF":  # Pillow would cut the values off at 255
                    raise ValueError(f"more than 8 bits per channel, mode {file.mode}")
                image = file.convert("L" if file.mode in ("1", "L", "LA") else "RGB")
                images.append(np.asarray(image if size is None else image.resize((size[1], size[0]))))
        except Exception as error:  # a broken image may raise anything
            raise unreadable(path, "an image", error_text(error)) from None
        first, last = images[0].shape[:2], images[-1].shape[:2]
        if first != last:
            raise ConfigError(
                f"data.path={path}: is {last[0]} pixels high and {last[1]} wide, {paths[0]} {first[0]} and {first[1]}; "
                f"give one size, such as data.size={min(first)}"
            )
    if any(each.ndim == 3 for each in images):  # some images have colours, so grey images get three equal channels
        images = [each if each.ndim == 3 else np.repeat(each[:, :, None], 3, axis=2) for each in images]
    stacked = np.stack(images)
    return stacked[:, None] if stacked.ndim == 3 else np.ascontiguousarray(np.moveaxis(stacked, -1, 1))


# ---- LEAF --------------------------------------------------------------------------------------------


class Leaf:
    """A data set of LEAF, in the files that LEAF's ``preprocess.sh`` writes. The natural clients are LEAF's users.

    Examples are numbers (Synthetic), texts (Shakespeare, Sent140) or names of images (CelebA). Texts become codes,
    int64 ``[length]``: the code of a character is its position among all characters in the data, in code-point order.
    Labels of one character get the same codes. Source: Caldas et al. 2018 (arXiv:1812.01097).

    Args:
        path: LEAF's folder ``data``, with ``train/*.json`` and ``test/*.json``.
        item: if each example is a list, the position of the text in it, counted from 0; 4 for Sent140.
        length: number of characters per example: longer texts are cut, and shorter texts are filled up with spaces.
            None if all texts have the same length.
        images: for CelebA, the folder with the images that the examples name.
        size: height and width in pixels to which images are resized, one number or two; None if all images have the
            same size.
        shape: shape of one example, such as ``[28, 28]``, if examples are flat rows of pixels; None keeps the rows.
        scaling: ``images`` standardises images, ``features`` each feature, ``all`` all values together, ``none``
            nothing: see :meth:`fedsim.Dataset.from_arrays`.

    Raises:
        ConfigError: if there is no such folder; from :meth:`load` if its files do not have LEAF's format.
    """

    def __init__(
        self,
        path: str | None = None,
        item: int | None = None,
        length: int | None = None,
        images: str | None = None,
        size: list[int] | int | None = None,
        shape: list[int] | None = None,
        scaling: str = "images",
    ) -> None:
        self.path = _leaf_folder(path)
        self.item = check_optional_int("item", item)
        self.length = check_optional_int("length", length, minimum=1, maximum=100_000)
        self.images = None if images is None else str(check_path("images", images))
        self.size = check_size(size)
        if size is not None and images is None:
            raise ConfigError(f"size={size}: is for images; give their folder, images")
        self.shape = shape
        self.scaling = check_choice("scaling", scaling, SCALINGS)

    def load(self, targets: str = "classes") -> Dataset:
        """Read the examples. ``targets`` is the kind of their labels, see :meth:`fedsim.Dataset.from_arrays`."""
        name = f"data.path={self.path}"
        train, train_y, users = _leaf_part(self.path, "train")
        test, test_y, _ = _leaf_part(self.path, "test")
        label_names = None
        x: Any = [*train, *test]  # converted together, so that a character has the same code in both
        if self.item is not None:
            try:
                x = [each[self.item] for each in x]
            except (IndexError, TypeError):
                raise ConfigError(f"data.item={self.item}: an example of {self.path} has no such item") from None
        if self.images is not None:
            x = read_images([Path(self.images, str(each)) for each in x], self.size)
        elif any(isinstance(each, str) for each in x):
            character_labels = [each for each in [*train_y, *test_y] if isinstance(each, str) and len(each) == 1]
            x, characters = self._codes(x, character_labels)
            if character_labels:  # a class for each character, so that the labels get the same codes as the texts
                label_names = characters
        elif self.length is not None:
            raise ConfigError(f"data.length={self.length}: is for texts, and the examples of {self.path} are not texts")
        return Dataset.from_arrays(
            x[: len(train)],
            train_y,
            x[len(train) :],
            test_y,
            clients=users,
            targets=targets,
            shape=self.shape,
            scaling=self.scaling,
            name=name,
            label_names=label_names,
        )

    def _codes(self, texts: list[Any], character_labels: list[str]) -> tuple[NDArray[np.int64], list[str]]:
        """Convert texts to codes ``[n, length]``. Also return the character of each code, in order.

        Args:
            texts: the examples.
            character_labels: labels of one character, which get codes, too.
        """
        lengths = {len(each) if isinstance(each, str) else -1 for each in texts}  # -1 stands for "not a text"
        if -1 in lengths or (self.length is None and len(lengths) > 1):
            what = "not all texts; give data.item" if -1 in lengths else "of several lengths; give data.length"
            raise ConfigError(f"data.path={self.path}: the examples are {what}")
        if texts[0].lower().endswith(IMAGE_SUFFIXES):
            raise ConfigError(f"data.path={self.path}: the examples name images; give their folder, data.images")
        length = self.length or max(lengths)
        joined = "".join(each[:length].ljust(length) for each in texts)
        characters = sorted(set(joined).union(character_labels))
        code_points = np.frombuffer(joined.encode("utf-32-le", "surrogatepass"), dtype="<u4")
        codes = np.searchsorted([ord(each) for each in characters], code_points)
        return codes.reshape(len(texts), length), characters


def _leaf_folder(path: str | None) -> str:
    """Check that ``path`` is a folder of LEAF, and return it."""
    if path is None:
        raise ConfigError("path=null: give LEAF's folder, with train/*.json and test/*.json")
    folder = str(check_path("path", path))
    for part in ("train", "test"):
        if not Path(folder, part).is_dir():
            raise ConfigError(f"path={folder}: must be LEAF's folder, there is no {part}/ in it")
    return folder


def _leaf_part(folder: str, part: str) -> tuple[list[Any], list[Any], list[str]]:
    """Read the examples in the folder ``train`` or ``test``, their labels, and the user of each example."""
    examples: list[Any] = []
    labels: list[Any] = []
    users: list[str] = []
    for user, x, y in read_leaf(Path(folder, part)):
        examples += x
        labels += y
        users += [user] * len(x)
    if not examples:
        raise ConfigError(f"data.path={folder}: no user in {part}/ has an example")
    return examples, labels, users


def read_leaf(folder: Path) -> Iterator[tuple[str, list[Any], list[Any]]]:
    """Yield the name, the examples and the labels of each user, from all json files in a folder, sorted by file name.

    A file contains ``{"users": [..], "num_samples": [..], "user_data": {user: {"x": [..], "y": [..]}}}``. Source:
    Caldas et al. 2018 (arXiv:1812.01097). Users without examples are left out.

    Raises:
        ConfigError: if the folder has no json file, or a file has another format.
    """
    files = sorted(folder.glob("*.json"))
    if not files:
        raise ConfigError(f"data.path={folder}: holds no json file")
    wanted = "LEAF's json"
    for path in files:
        try:
            content = json.loads(path.read_bytes())
        except (OSError, ValueError, RecursionError) as error:
            raise unreadable(path, wanted, error_text(error)) from None
        if not isinstance(content, dict) or not {"users", "num_samples", "user_data"} <= set(content):
            raise unreadable(path, wanted, "it needs the keys users, num_samples and user_data")
        try:
            users = list(zip(content["users"], content["num_samples"], strict=True))
        except (TypeError, ValueError):
            raise unreadable(path, wanted, "users and num_samples must be lists of one length") from None
        for user, count in users:
            try:
                x, y = list(content["user_data"][user]["x"]), list(content["user_data"][user]["y"])
            except (KeyError, TypeError) as error:
                raise unreadable(path, wanted, f"user {user}: {type(error).__name__} {error_text(error)}") from None
            if not len(x) == len(y) == count:
                raise unreadable(path, wanted, f"user {user}: has {len(x)} examples, {len(y)} labels, not {count}")
            if x:
                yield str(user), x, y


class Femnist:
    """FEMNIST in the files of LEAF: handwritten characters ``[n, 1, 28, 28]`` in 62 classes.

    The natural client of an example is its writer. Writers are numbered in the order of the training files. Source:
    Caldas et al. 2018 (arXiv:1812.01097).

    Args:
        path: LEAF's folder ``data``, with ``train/*.json`` and ``test/*.json``.

    Raises:
        ConfigError: if there is no such folder; from :meth:`load` if its files do not have LEAF's format.
    """

    def __init__(self, path: str | None = None) -> None:
        self.path = _leaf_folder(path)

    def load(self) -> Dataset:
        """Read the images, their labels and their writers."""
        name = f"data.path={self.path}"
        train, train_y, writers = _leaf_part(self.path, "train")
        test, test_y, _ = _leaf_part(self.path, "test")
        pixels = self._pixels(train)
        # Dataset.from_arrays would round in another order, and results would differ from those of earlier versions.
        mean, std = float(pixels.mean(dtype=np.float64)), float(pixels.std(dtype=np.float64)) or 1.0
        train_x, test_x = (
            torch.from_numpy((x - mean) / std).reshape(-1, 1, 28, 28) for x in (pixels, self._pixels(test))
        )
        return Dataset(train_x, train_y, test_x, test_y, 62, name, writers, pooled_statistics=SCALED)  # type: ignore[arg-type]

    def _pixels(self, examples: list[Any]) -> NDArray[np.float32]:
        """Convert images, lists of 784 numbers, to grey values ``[n, 784]`` in [0, 1]."""
        try:
            pixels = np.asarray(examples, dtype=np.float32)
        except (TypeError, ValueError):
            pixels = np.empty(0, dtype=np.float32)
        if pixels.shape != (len(examples), 784):
            raise ConfigError(f"data.path={self.path}: every example of FEMNIST must be a list of 784 pixels")
        return pixels
