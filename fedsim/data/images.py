"""Sources that load public images from their original files: Fashion-MNIST, MNIST, EMNIST, CIFAR-10 and CIFAR-100.

Each class, except the base class :class:`IdxImages`, is a choice of the configuration group ``data``. Its constructor
searches for the files, and ``load()`` reads the files when a run is prepared. Each channel is standardised by its mean
and standard deviation in the training images, unless others are given. :class:`Embedded`, the default of all problems
with images, is part of fedsim and needs no other files.
"""

from __future__ import annotations

import gzip
import string
import zlib
from collections.abc import Sequence
from functools import cache
from math import prod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice, check_path
from fedsim.core.disk.safe_pickle import unpickled
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.dataset import Dataset
from fedsim.data.files import unreadable
from fedsim.data.image_source import ImageSource
from fedsim.data.preprocessing.scaling import Bytes, standardise_pixels

EMBEDDED_MEAN = 0.2869149360
EMBEDDED_STD = 0.3537792666
"""Mean and standard deviation of the embedded training images' grey values, scaled to [0, 1]. They are written here, so
that loading the images does not compute them."""


class Embedded(ImageSource):
    """6,000 training and 1,000 test images of Fashion-MNIST that are part of fedsim, ``[n, 1, 28, 28]`` in 10 classes.

    Source: Xiao, Rasul and Vollgraf 2017, MIT licence (``embedded/NOTICE``).
    """

    def load(self) -> Dataset:
        """Return the images and their labels."""
        train_x, train_y, test_x, test_y = (each.clone() for each in _embedded_tensors())
        moments = ((EMBEDDED_MEAN, EMBEDDED_STD),)
        data = Dataset(train_x, train_y, test_x, test_y, 10, "embedded", augment=self.augment, moments=moments)
        return data if self.mean is None else data.with_scaling(self.mean, self.std)


@cache  # decompressing the file takes longer than a short run
def _embedded_tensors() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Read training images, their labels, test images and their labels."""
    with np.load(Path(__file__).parent / "embedded" / "fashion_mnist.npz") as arrays:
        train_x, test_x = (torch.from_numpy(arrays[name]).unsqueeze(1).float() for name in ("x_train", "x_test"))
        train_y, test_y = (torch.from_numpy(arrays[name]) for name in ("y_train", "y_test"))
    for x in (train_x, test_x):
        standardise_pixels(x, EMBEDDED_MEAN, EMBEDDED_STD)
    return train_x, train_y, test_x, test_y


class IdxImages(ImageSource):
    """Base class for grey images ``[n, 1, height, width]`` of ten classes, in four IDX files (see :func:`read_idx`).

    Attributes:
        title: name of the data in error messages.
        subfolder: where torchvision stores the files, relative to its root folder.
        default_folders: folders that are searched if no path is given.
        instructions: commands and settings that provide the data, for error messages.
        prefixes: beginnings of the names of the files for training and for testing.

    Args:
        path: a folder with ``train-images-idx3-ubyte``, ``train-labels-idx1-ubyte`` and the same files for ``t10k``,
            each with or without ``.gz``, or torchvision's root folder. None searches the default folders.

    Raises:
        ConfigError: if there are no such files; from :meth:`load` if they cannot be read.
    """

    title: str
    subfolder: str
    default_folders: tuple[str, ...]
    instructions: str
    prefixes: tuple[str, str] = ("train", "t10k")

    def __init__(
        self, path: str | None = None,
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(augment, mean, std)
        files = [f"{self.prefixes[0]}-images-idx3-ubyte{end}" for end in ("", ".gz")]
        folder = _find_folder(path, files, (self.subfolder,), self.default_folders, self.title, self.instructions)
        self.path = str(folder)

    def load(self) -> Dataset:
        """Read the images and their labels."""
        train, train_y, test, test_y = self._arrays()
        return self._from_pixels(train[:, None], train_y, test[:, None], test_y, 10, f"data.path={self.path}")

    def _arrays(self) -> list[Bytes]:
        """Read training images, training labels, test images and test labels."""
        arrays = []
        for prefix in self.prefixes:
            arrays.append(read_idx(self._file(f"{prefix}-images-idx3-ubyte"), 3))
            arrays.append(read_idx(self._file(f"{prefix}-labels-idx1-ubyte"), 1))
        return arrays

    def _file(self, name: str) -> Path:
        """The path of the file ``name``, or of its compressed version ``name.gz``."""
        plain, compressed = Path(self.path, name), Path(self.path, f"{name}.gz")
        if not plain.is_file() and not compressed.is_file():
            raise ConfigError(f"data.path={self.path}: there is neither {name} nor {name}.gz in it")
        return plain if plain.is_file() else compressed


class FashionMnist(IdxImages):
    """All of Fashion-MNIST: 60,000 training and 10,000 test images ``[n, 1, 28, 28]`` of ten kinds of clothing.

    Source: Xiao, Rasul and Vollgraf 2017 (arXiv:1708.07747), MIT licence. Arguments as for :class:`IdxImages`.
    """

    title = "Fashion-MNIST"
    subfolder = "FashionMNIST/raw"
    default_folders = ("/usr/share/datasets/fashion-mnist", "./data")
    instructions = "apt-get install dataset-fashion-mnist, fedsim data fashion_mnist --download, or data.path=FOLDER"


class Mnist(IdxImages):
    """All of MNIST: 60,000 training and 10,000 test images ``[n, 1, 28, 28]`` of handwritten digits.

    Source: LeCun, Cortes and Burges 1998. Arguments as for :class:`IdxImages`.
    """

    title = "MNIST"
    subfolder = "MNIST/raw"
    default_folders = ("./data",)
    instructions = "fedsim data mnist --download, data.path=FOLDER, or data=mnist5k"


MERGED_CLASSES = string.digits + string.ascii_uppercase + "abdefghnqrt"
"""All digits and capitals, and the small letters that do not look like their capitals."""

EMNIST_CLASSES = {
    "balanced": MERGED_CLASSES,
    "byclass": string.digits + string.ascii_uppercase + string.ascii_lowercase,
    "bymerge": MERGED_CLASSES,
    "letters": string.ascii_lowercase,
    "digits": string.digits,
    "mnist": string.digits,
}
"""The characters of the classes ``0, 1, ..`` in each of EMNIST's six versions, which its files call divisions."""


class Emnist(IdxImages):
    """EMNIST: handwritten digits and letters ``[n, 1, 28, 28]``; ``label_names`` are the characters.

    Source: Cohen, Afshar, Tapson and van Schaik 2017 (arXiv:1702.05373).

    Args:
        path: a folder with ``emnist-balanced-train-images-idx3-ubyte`` and so on, each with or without ``.gz``, or
            torchvision's root folder. None searches ``./data``.
        division: the version of EMNIST: ``balanced`` (112,800 training and 18,800 test images, 47 classes),
            ``byclass`` (697,932 and 116,323 images, 62 classes), ``bymerge`` (the same images in 47 classes: 15 small
            letters share a class with their capitals, which look alike), ``letters`` (26 classes), ``digits`` or
            ``mnist`` (10 classes each).

    Raises:
        ConfigError: if there are no such files; from :meth:`load` if they cannot be read.
    """

    title = "EMNIST"
    subfolder = "EMNIST/raw"
    default_folders = ("./data",)
    instructions = "fedsim data emnist --download, or data.path=FOLDER"

    def __init__(
        self, path: str | None = None, division: str = "balanced",
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        self.division = check_choice("division", division, EMNIST_CLASSES)
        self.prefixes = (f"emnist-{division}-train", f"emnist-{division}-test")
        super().__init__(path, augment, mean, std)

    @override
    def load(self) -> Dataset:
        train, train_y, test, test_y = self._arrays()
        # The files store the pixels of an image column by column.
        train, test = (np.swapaxes(images, 1, 2)[:, None] for images in (train, test))
        classes = EMNIST_CLASSES[self.division]
        first_class = int(self.division == "letters")  # in the files of this division, classes are numbered from 1
        labels = [torch.from_numpy(each.astype(np.int64) - first_class) for each in (train_y, test_y)]
        name = f"data.path={self.path}"
        return self._from_pixels(train, labels[0], test, labels[1], len(classes), name, label_names=tuple(classes))


class FashionMnistRgb(FashionMnist):
    """Fashion-MNIST in the shape of CIFAR-10, ``[n, 3, 32, 32]``, to time models for CIFAR-10 without its files.

    The images get a black border of two pixels and three equal channels. They are standardised after that.
    """

    @override
    def load(self) -> Dataset:
        train, train_y, test, test_y = self._arrays()
        padded = [np.pad(each, ((0, 0), (2, 2), (2, 2)))[:, None] for each in (train, test)]
        train, test = (np.repeat(each, 3, axis=1) for each in padded)
        return self._from_pixels(train, train_y, test, test_y, 10, f"data.path={self.path}")


def read_idx(path: Path, dimensions: int) -> Bytes:
    """Read the array in an IDX file of unsigned bytes, which is gzipped if its name ends in ``.gz``.

    The file begins with the bytes 0, 0, 8 and ``dimensions``, followed by the size of each dimension as a big-endian
    32-bit number, and by the items. Source: LeCun, Cortes and Burges, the MNIST database.

    Args:
        path: the file.
        dimensions: number of dimensions of the array: 3 for images ``[n, height, width]``, 1 for labels ``[n]``.

    Raises:
        ConfigError: if the file has another format, or is empty, truncated or too long.
    """
    wanted = "an IDX file of bytes"
    data = _content(path, wanted)
    start = 4 + 4 * dimensions
    if data[:4] != bytes([0, 0, 8, dimensions]) or len(data) < start:
        raise unreadable(path, wanted, f"it does not begin with 0 0 8 {dimensions} and {dimensions} sizes")
    shape = tuple(int(size) for size in np.frombuffer(data, ">u4", count=dimensions, offset=4))
    if len(data) - start != prod(shape) or 0 in shape:
        raise unreadable(path, wanted, f"its header says {list(shape)} items, and {len(data) - start} bytes follow")
    return np.frombuffer(data, np.uint8, offset=start).reshape(shape).copy()  # a copy can be written to


def _content(path: Path, wanted: str) -> bytes:
    """Read a file, and decompress it if its name ends in ``.gz``; ``wanted`` is its expected format, for errors."""
    try:
        data = path.read_bytes()
        return gzip.decompress(data) if path.suffix == ".gz" else data
    except (OSError, EOFError, zlib.error) as error:
        raise unreadable(path, wanted, error_text(error)) from None


def _find_folder(
    path: str | None,
    files: Sequence[str],
    subfolders: Sequence[str],
    default_folders: Sequence[str],
    title: str,
    instructions: str,
) -> Path:
    """Search folders, and return the first that contains one of the ``files``.

    Args:
        path: the folder to search; None for the ``default_folders``.
        files: names of files.
        subfolders: folders that are also searched, relative to ``path`` or each default folder.
        default_folders: folders to search if no path is given.
        title: name of the data in error messages.
        instructions: commands and settings that provide the data, for error messages.

    Raises:
        ConfigError: if there is no such folder.
    """
    for root in default_folders if path is None else [check_path("path", path)]:
        for folder in (Path(root), *(Path(root, subfolder) for subfolder in subfolders)):
            if any((folder / name).is_file() for name in files):
                return folder
    if path is None:
        raise ConfigError(f"path=null: {title} is not in {' or '.join(default_folders)}; try {instructions}")
    raise ConfigError(
        f"path={path}: must be a folder that holds {' or '.join(files)}, or {' or '.join(subfolders)}; "
        "for image files, set data=image_folder"
    )


CIFAR_SHAPE = (3, 32, 32)


class Cifar10(ImageSource):
    """CIFAR-10: 50,000 training and 10,000 test images in colour, ``[n, 3, 32, 32]`` in ten classes.

    Source: Krizhevsky 2009, in the Python or the binary version. The files of the Python version are pickles, which are
    read without running any code that they name.

    Attributes:
        title: name of the data in error messages.
        instructions: commands and settings that provide the data, for error messages.
        subfolders: names of the folders with the Python and the binary version.
        files: names of the files in the Python version; the last file is for testing. In the binary version these names
            end in ``.bin``.
        label_kinds: names of the labels that each image has in the Python version. In the binary version, an image has
            one byte for each of these labels, in this order.
        target_label: name of the label that the model learns to predict.
        classes: number of classes of this label.

    Args:
        path: a folder with ``data_batch_1`` to ``data_batch_5`` and ``test_batch`` (Python version), or with the same
            names and ``.bin`` (binary version), or the folder that contains ``cifar-10-batches-py`` or
            ``cifar-10-batches-bin``. None searches ``./data``.

    Raises:
        ConfigError: if there are no such files; from :meth:`load` if the files cannot be read, or are of both versions.
    """

    title = "CIFAR-10"
    instructions = "fedsim data cifar10 --download, data.path=FOLDER, or data=fashion_mnist_rgb"
    subfolders: tuple[str, str] = ("cifar-10-batches-py", "cifar-10-batches-bin")
    files: tuple[str, ...] = (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch")
    label_kinds: tuple[str, ...] = ("labels",)
    target_label = "labels"
    classes = 10

    def __init__(
        self, path: str | None = None,
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(augment, mean, std)
        files = (self.files[0], f"{self.files[0]}.bin")
        folder = _find_folder(path, files, self.subfolders, ("./data",), self.title, self.instructions)
        self.path = str(folder)

    def load(self) -> Dataset:
        """Read the images and their labels."""
        pickles = [Path(self.path, name) for name in self.files]
        binaries = [Path(self.path, f"{name}.bin") for name in self.files]
        first_pickle = next((file.name for file in pickles if file.is_file()), None)
        first_binary = next((file.name for file in binaries if file.is_file()), None)
        if first_pickle and first_binary:
            raise ConfigError(
                f"data.path={self.path}: mixes both versions of {self.title} ({first_pickle} and {first_binary}); keep "
                "one of them"
            )
        if first_binary:
            parts = [read_cifar_binary(file, self.label_kinds, self.target_label) for file in binaries]
        else:
            parts = [read_cifar_pickle(file, self.target_label) for file in pickles]
        *training, (test, test_y) = parts
        train, train_y = (np.concatenate(each) for each in zip(*training, strict=True))
        return self._from_pixels(train, train_y, test, test_y, self.classes, f"data.path={self.path}")


class Cifar100(Cifar10):
    """CIFAR-100: 50,000 training and 10,000 test images in colour, ``[n, 3, 32, 32]`` in 100 or 20 classes.

    Source: Krizhevsky 2009, in the Python or the binary version, as for :class:`Cifar10`.

    Args:
        path: a folder with ``train`` and ``test`` (Python version) or ``train.bin`` and ``test.bin`` (binary version),
            or the folder that contains ``cifar-100-python`` or ``cifar-100-binary``. None searches ``./data``.
        labels: ``fine`` for 100 classes, ``coarse`` for 20 groups of five classes.

    Raises:
        ConfigError: if there are no such files; from :meth:`load` if the files cannot be read, or are of both versions.
    """

    title = "CIFAR-100"
    instructions = "fedsim data cifar100 --download, or data.path=FOLDER"
    subfolders = ("cifar-100-python", "cifar-100-binary")
    files = ("train", "test")
    label_kinds = ("coarse_labels", "fine_labels")

    def __init__(
        self, path: str | None = None, labels: str = "fine",
        augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        self.target_label = f"{check_choice('labels', labels, ('fine', 'coarse'))}_labels"
        self.classes = 100 if labels == "fine" else 20
        super().__init__(path, augment, mean, std)


def read_cifar_pickle(path: Path, target_label: str = "labels") -> tuple[Bytes, Bytes]:
    """Read images ``[n, 3, 32, 32]`` and labels ``[n]`` from a file of CIFAR's Python version.

    The file is a pickle of a dictionary with ``b"data"``, bytes ``[n, 3072]`` with the red, green and blue plane of
    each image, and with one or two lists of labels. Source: Krizhevsky 2009.

    Args:
        path: the file.
        target_label: key of the list of labels.

    Raises:
        ConfigError: if the file has another format, is broken, or contains anything but plain values and arrays.
    """
    wanted = "a file of CIFAR's Python version"
    try:
        with path.open("rb") as file:
            content = unpickled(file, encoding="bytes")
    except Exception as error:  # a broken pickle can raise anything
        raise unreadable(path, wanted, error_text(error)) from None
    if not isinstance(content, dict) or not {b"data", target_label.encode()} <= set(content):
        raise unreadable(path, wanted, f"it needs the keys data and {target_label}")
    images, labels = content[b"data"], content[target_label.encode()]
    if not isinstance(images, np.ndarray) or images.dtype != np.uint8 or images.ndim != 2:
        raise unreadable(path, wanted, "data must be bytes [images, 3072]")
    if images.shape[1] != prod(CIFAR_SHAPE) or not len(images):
        raise unreadable(path, wanted, f"data must be bytes [images, 3072], is {list(images.shape)}")
    are_classes = isinstance(labels, list) and all(isinstance(label, int) and 0 <= label < 256 for label in labels)
    if not are_classes or len(labels) != len(images):
        raise unreadable(path, wanted, f"{target_label} must be a list of {len(images)} classes")
    return images.reshape(-1, *CIFAR_SHAPE), np.array(labels, dtype=np.uint8)


def read_cifar_binary(
    path: Path, label_kinds: Sequence[str] = ("labels",), target_label: str = "labels"
) -> tuple[Bytes, Bytes]:
    """Read images ``[n, 3, 32, 32]`` and labels ``[n]`` from a file of CIFAR's binary version.

    Each image is a record of one byte per label, followed by the red, green and blue plane. Source: Krizhevsky 2009.

    Args:
        path: the file.
        label_kinds: names of the labels in a record, in order.
        target_label: name of the label to return.

    Raises:
        ConfigError: if the length of the file is no multiple of the length of a record.
    """
    wanted = "a file of CIFAR's binary version"
    data = np.frombuffer(_content(path, wanted), np.uint8)
    size = len(label_kinds) + prod(CIFAR_SHAPE)
    if not data.size or data.size % size:
        raise unreadable(path, wanted, f"{data.size} bytes are not whole records of {size}")
    records = data.reshape(-1, size)
    images = records[:, len(label_kinds) :].reshape(-1, *CIFAR_SHAPE)
    return images.copy(), records[:, label_kinds.index(target_label)].copy()  # copies can be written to
