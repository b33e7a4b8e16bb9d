"""Data from the json files of LEAF."""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.core.checks import check_choice, check_optional_int, check_path, without_omegaconf
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.dataset import Dataset
from fedsim.data.files.image_folder import check_size, read_images
from fedsim.data.files.image_paths import IMAGE_SUFFIXES
from fedsim.data.files.reading import unreadable
from fedsim.data.image_source import ImageSource
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.encoding import SCALINGS, Encoding
from fedsim.data.preprocessing.fitting import FIT
from fedsim.data.preprocessing.scaling import channel_moments, given_moments
from fedsim.data.splitting.assignment import assign_test
from fedsim.data.summary import WARNING, counted, listed, shown
from fedsim.data.tables.reading.charsets import read_utf8


class Leaf(ImageSource):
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
            nothing: see :meth:`fedsim.Dataset.from_arrays`. Default: ``images``; for rows of other numbers with
            ``model=mlp`` or ``logistic``, ``features``.
        classes: all classes, in their order; None for the sorted labels, of which no two words differ only in case.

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
        scaling: str | None = None,
        augment: list[str] | str | None = None,
        mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
        classes: list[str | int] | None = None,
    ) -> None:
        super().__init__(augment, mean, std)
        self.path = _leaf_folder(path)
        self.item = check_optional_int("item", item)
        self.length = check_optional_int("length", length, minimum=1, maximum=100_000)
        self.images = None if images is None else str(check_path("images", images))
        self.size = check_size(size)
        if size is not None and images is None:
            raise ConfigError(f"size={size}: is for images; give their folder, images")
        self.shape, self.classes = without_omegaconf((shape, classes))
        self.scaling = None if scaling is None else check_choice("scaling", scaling, SCALINGS)

    def load(self, targets: str = "classes", encoding: Encoding | None = None) -> Dataset:
        """Read the examples. Arguments are those of :meth:`fedsim.Dataset.from_arrays`."""
        name, notes = f"data.path={self.path}", list[str]()
        train, train_y, users = _leaf_part(self.path, "train", notes, np.float64)
        test, test_y, test_users = _leaf_part(self.path, "test", notes, np.float64)
        label_names, inputs = None, {"kind": "leaf", "item": self.item, "size": self.size}
        x: Any = [*train, *test]  # converted together, so that a character has the same code in both
        if self.item is not None:
            try:
                x = [each[self.item] for each in x]
            except (IndexError, TypeError):
                raise ConfigError(f"data.item={self.item}: an example of {self.path} has no such item") from None
        elif isinstance(x[0], list) and x[0] and all(isinstance(each, str) for each in x[0]):
            raise ConfigError(
                f"{name}: each example is a list of {len(x[0])} texts; choose one by data.item, from 0 (for Sent140: "
                "data.item=4 data.length=140)"
            )
        if self.images is not None:
            x = self._read_images([Path(self.images, str(each)) for each in x])
        elif any(isinstance(each, str) for each in x):
            character_labels = [each for each in [*train_y, *test_y] if isinstance(each, str) and len(each) == 1]
            x, characters = self._encoded_texts(x, len(train), character_labels, encoding)
            inputs |= {"characters": characters, "length": x.shape[1]}
            if character_labels:  # a class for each character, so that the labels get the same codes as the texts
                label_names = characters
        elif self.length is not None:
            raise ConfigError(f"data.length={self.length}: is for texts, and the examples of {self.path} are not texts")
        if self.item is not None or not isinstance(x, list):  # otherwise the rows would be copied
            train, test = x[: len(train)], x[len(train) :]
        return self._from_arrays(
            train,
            train_y,
            test,
            test_y,
            clients=users,
            test_clients=test_users,
            targets=targets,
            shape=self.shape,
            scaling=self.scaling,
            name=name,
            label_names=label_names,
            classes=self.classes,
            encoding=encoding,
        ).described(*notes, **inputs)

    def _encoded_texts(self, texts: list[Any], first_test: int, labels: list[str], encoding: Encoding | None) -> Any:
        """Return the result of :meth:`_codes`. A private run knows only the characters of labels and test texts."""
        known = None if encoding is None else encoding.inputs.get("characters")
        if encoding is None and FIT.get().on_public_rows:
            known = {" ", *labels, *"".join(map(str, texts[first_test:]))}
        if known is not None and (encoding is None or encoding.fitted_on_test):
            texts = [_with_spaces_for_others(each, known) for each in texts]
        return self._codes(texts, labels, known)

    def _read_images(self, paths: list[Path]) -> NDArray[Any]:
        return read_images(paths, self.size)

    def _codes(
        self, texts: list[Any], character_labels: list[str], known: Any = None
    ) -> tuple[NDArray[np.int64], list[str]]:
        """Convert texts to codes ``[n, length]``. Also return the character of each code, in order.

        Args:
            texts: the examples.
            character_labels: labels of one character, which get codes, too.
            known: the characters of another data set's encoding, whose codes are used; None for those that occur.
        """
        if str(texts[0]).lower().endswith(IMAGE_SUFFIXES):
            raise ConfigError(f"data.path={self.path}: the examples name images; give their folder, data.images")
        lengths = {len(each) if isinstance(each, str) else -1 for each in texts}  # -1 stands for "not a text"
        if -1 in lengths or (self.length is None and len(lengths) > 1):
            what = (
                "not all texts; correct or remove the others"
                if -1 in lengths
                else "of several lengths; give data.length"
            )
            raise ConfigError(f"data.path={self.path}: the examples are {what}")
        length = self.length or max(lengths)
        check_fits(f"data.path={self.path}", f"{len(texts):,} texts of {length:,} characters", 12 * len(texts) * length)
        joined = "".join(each[:length].ljust(length) for each in texts)
        characters = sorted(set(joined).union(character_labels))
        if known is not None:
            if new := [repr(each) for each in characters if each not in known]:
                raise ConfigError(
                    f"data.path={self.path}: has characters that the model has no code for: {listed(new)}"
                )
            characters = sorted(known)
        code_points = np.frombuffer(joined.encode("utf-32-le", "surrogatepass"), dtype="<u4")
        codes = np.searchsorted([ord(each) for each in characters], code_points)
        return codes.reshape(len(texts), length), characters


def _with_spaces_for_others(text: Any, characters: Any) -> Any:
    return "".join(each if each in characters else " " for each in text) if isinstance(text, str) else text


def _leaf_folder(path: str | None) -> str:
    """Check that ``path`` is a folder of LEAF, and return it."""
    if path is None:
        raise ConfigError("path=null: give LEAF's folder, with train/*.json and test/*.json")
    folder = str(check_path("path", path))
    for part in ("train", "test"):
        if not Path(folder, part).is_dir():
            raise ConfigError(f"path={folder}: must be LEAF's folder, there is no {part}/ in it")
    return folder


def _leaf_part(folder: str, part: str, notes: list[str], dtype: Any) -> tuple[Any, list[Any], list[str]]:
    """Read the examples in the folder ``train`` or ``test``, their labels, and the user of each example.

    Lines about files and users that were left out, or read twice, are added to ``notes``. Examples of numbers
    become arrays, and floats get ``dtype``.
    """
    examples = _Rows()
    labels: list[Any] = []
    users: list[str] = []
    for user, x, y in _read_folder(Path(folder, part), notes, dtype):
        examples.extend(x)
        labels += y
        users += [user] * len(x)
    if not labels:
        raise ConfigError(f"data.path={folder}: no user in {part}/ has an example")
    return examples.all(), labels, users


class _Rows:
    """Collects examples. Arrays of one kind go into a growing buffer, because joining them would double the memory."""

    def __init__(self) -> None:
        self._buffer, self._others = bytearray(), list[Any]()
        self._kind: tuple[Any, tuple[int, ...]] | None = None

    def extend(self, rows: list[Any]) -> None:
        for row in rows:
            if isinstance(row, np.ndarray) and row.size and not self._others:
                self._kind = self._kind or (row.dtype, row.shape)
                if self._kind == (row.dtype, row.shape):
                    self._buffer += row.tobytes()
                    continue
            self._others.append(row)

    def all(self) -> Any:
        """Return the examples as one array if they are all of one kind, and otherwise as a list."""
        if self._kind is None:
            return self._others
        array = np.frombuffer(self._buffer, self._kind[0]).reshape(-1, *self._kind[1])
        return [*array, *self._others] if self._others else array


def read_leaf(folder: Path, notes: list[str] | None = None) -> Iterator[tuple[str, list[Any], list[Any]]]:
    """Yield the name, the examples and the labels of each user, from all json files in a folder, sorted by file name.

    A file contains ``{"users": [..], "num_samples": [..], "user_data": {user: {"x": [..], "y": [..]}}}``. Source:
    Caldas et al. 2018 (arXiv:1812.01097). Users without examples are left out. Lines about
    what was left out are added to ``notes``.

    Raises:
        ConfigError: if the folder has no json file, a file has another format, or examples occur twice.
    """
    return _read_folder(folder, [] if notes is None else notes, None)


def _read_folder(folder: Path, notes: list[str], dtype: Any) -> Iterator[tuple[str, list[Any], list[Any]]]:
    seen: dict[tuple[str, bytes], Path] = {}
    empty = 0
    for path in _json_files(folder, notes):
        for user, x, y in _users(path, notes, dtype):
            key = user, _digest(x, y)
            if x and key in seen:
                files = listed(sorted({seen[key].name, path.name}))
                raise ConfigError(f"data.path={folder}: has the examples of {user} twice, in {files}; remove the copy")
            seen[key] = path
            empty += not x
            if x:
                yield user, x, y
    if empty:
        notes.append(f"left out in {folder.name}/: {counted(empty, 'user')} without examples")


def _json_files(folder: Path, notes: list[str]) -> list[Path]:
    """Return the json files in a folder, and add a line about the other files to ``notes``."""
    entries = sorted(each for each in folder.glob("*") if not each.name.startswith("."))
    files = [each for each in entries if each.suffix == ".json"]
    files = files or [each for each in entries if each.suffix.lower() == ".json"]
    if not files:
        raise ConfigError(f"data.path={folder}: holds no json file")
    if others := [each.name for each in entries if each not in files]:
        notes.append(f"left out in {folder.name}/: {listed(others)} (not named *.json)")
    return files


def _digest(x: list[Any], y: list[Any]) -> bytes:
    """Return a hash of a user's first and last example, and of all labels."""
    ends = [each.tobytes() if isinstance(each, np.ndarray) else each for each in x[:1] + x[-1:]]
    return hashlib.sha256(repr((ends, y)).encode()).digest()


def _users(path: Path, notes: list[str], dtype: Any) -> Iterator[tuple[str, list[Any], list[Any]]]:
    """Yield the name, the examples and the labels of each user in one file."""
    wanted = "LEAF's json"

    def as_mapping(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if doubled := [key for key, count in Counter(key for key, _ in pairs).items() if count > 1]:
            raise ConfigError(f"data.path={path}: has the key {shown(doubled[0])} twice; merge or rename its entries")
        # Converted while the file is parsed, because a float in a list takes 32 bytes.
        return {key: _compact(each, dtype) if dtype and key == "x" else each for key, each in pairs}

    try:
        content = json.loads(read_utf8(f"data.path={path}", path)[0], object_pairs_hook=as_mapping)
    except ConfigError:
        raise
    except (OSError, ValueError, RecursionError, MemoryError) as error:
        raise unreadable(path, wanted, error_text(error)) from None
    if not isinstance(content, dict) or not {"users", "num_samples", "user_data"} <= set(content):
        raise unreadable(path, wanted, "it needs the keys users, num_samples and user_data")
    try:
        users = list(zip(map(str, content["users"]), content["num_samples"], strict=True))
    except (TypeError, ValueError):
        raise unreadable(path, wanted, "users and num_samples must be lists of one length") from None
    for user, count in users:
        try:
            x, y = list(content["user_data"][user]["x"]), list(content["user_data"][user]["y"])
        except (KeyError, TypeError) as error:
            raise unreadable(path, wanted, f"user {shown(user)}: {type(error).__name__} {error_text(error)}") from None
        if not len(x) == len(y) == count:
            reason = f"user {shown(user)}: has {len(x)} examples, {len(y)} labels, not {shown(repr(count))}"
            raise unreadable(path, wanted, reason)
        yield user, x, y
    if isinstance(content["user_data"], dict) and (unlisted := set(content["user_data"]) - dict(users).keys()):
        text = f"{path.name} has examples of {listed(sorted(unlisted))}, left out because users lacks them"
        warn_once(f"data.path={path}: {text}")
        notes.append(WARNING + text)


def _compact(examples: Any, dtype: Any) -> Any:
    """Return rows of numbers as an array, and anything else unchanged."""
    with suppress(LookupError, TypeError, ValueError):
        if not isinstance(examples[0][0], str) and (array := np.asarray(examples)).dtype.kind in "fi":
            return array.astype(dtype, copy=False) if array.dtype.kind == "f" else array
    return examples


def _squared_deviations(values: NDArray[np.float32], mean: float) -> float:
    """Return the sum that ``np.std`` forms of flat values, in its order, but without its copy of all in float64."""
    if len(values) <= 2**16:
        return float(np.square(values.astype(np.float64) - mean).sum())
    half = len(values) // 16 * 8
    return _squared_deviations(values[:half], mean) + _squared_deviations(values[half:], mean)


class Femnist(ImageSource):
    """FEMNIST in the files of LEAF: handwritten characters ``[n, 1, 28, 28]`` in 62 classes.

    The natural client of an example is its writer. Writers are numbered in the order of the training files. Source:
    Caldas et al. 2018 (arXiv:1812.01097).

    Args:
        path: LEAF's folder ``data``, with ``train/*.json`` and ``test/*.json``.

    Raises:
        ConfigError: if there is no such folder; from :meth:`load` if its files do not have LEAF's format.
    """

    def __init__(
        self, path: str | None = None,
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(augment, mean, std)
        self.path = _leaf_folder(path)

    def load(self) -> Dataset:
        """Read the images, their labels and their writers."""
        name, notes = f"data.path={self.path}", list[str]()
        rows, train_y, writers = _leaf_part(self.path, "train", notes, np.float32)
        train = self._pixels(rows)
        del rows
        rows, test_y, test_writers = _leaf_part(self.path, "test", notes, np.float32)
        test = self._pixels(rows)
        del rows
        # Dataset.from_arrays would round in another order, which would change the hash of the data.
        mean = float(train.mean(dtype=np.float64))
        std = math.sqrt(_squared_deviations(train.ravel(), mean) / train.size) or 1.0
        test_moments = channel_moments(torch.from_numpy(test))
        if given := given_moments(self.mean, self.std, 1):
            ((mean, std),) = given
        for pixels in (train, test):
            pixels -= mean
            pixels /= std
        train_x, test_x = (torch.from_numpy(each).reshape(-1, 1, 28, 28) for each in (train, test))
        fitted = Encoding(scaling="images", moments=((mean, std),), white=1)
        more: dict[str, Any] = {**self._own_fields(), "notes": tuple(notes), "fitted": fitted}
        more |= {"test_clients": assign_test(name, test_writers, len(test))[1], "test_moments": test_moments}
        return Dataset(train_x, train_y, test_x, test_y, 62, name, writers, **more)  # type: ignore[arg-type]

    def _pixels(self, examples: list[Any]) -> NDArray[np.float32]:
        """Convert images, lists of 784 numbers, to grey values ``[n, 784]`` in [0, 1]."""
        try:
            pixels = np.asarray(examples, dtype=np.float32)
        except (TypeError, ValueError):
            pixels = np.empty(0, dtype=np.float32)
        if pixels.shape != (len(examples), 784):
            raise ConfigError(f"data.path={self.path}: every example of FEMNIST must be a list of 784 pixels")
        return pixels
