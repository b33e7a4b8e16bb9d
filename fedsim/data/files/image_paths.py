"""Finds the images in a folder, with their classes and clients, and their division into training and test images.

Circular links, and folders that are nested more than 32 levels deep, are left out.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.files.pixels import is_image
from fedsim.data.files.splits import SPLITS, UNUSED_VALIDATION
from fedsim.data.summary import listed
from fedsim.data.tables.reading.charsets import read_utf8

IMAGE_SUFFIXES = (".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")
"""Files with these ends must be images. Other files are images if Pillow identifies their content."""

SYSTEM_NAMES = ("__macosx", "@eadir", "$recycle.bin", "thumbs.db", "desktop.ini", "icon\r")
"""Entries that file managers hide, although their names do not begin with a dot."""

MAXIMUM_DEPTH = 32
"""Maximum number of folders within each other that are searched."""

ANNOTATIONS = os.path.join("val", "val_annotations.txt")

NO_IMAGE, UNLABELLED, BOXES = "no image that Pillow decodes", "test images without a class", "bounding boxes"
"""Reasons for leaving files out."""

LeftOut = dict[str, list[str]]
"""The relative paths of the files that are not used, by the reason."""


class Labelled(NamedTuple):
    """An image file, and the names of the folders around it."""

    path: Path
    folders: tuple[str, ...]
    """From the outside in: the client if there are clients, the class, and any further folders."""


def find_images(root: Path) -> tuple[list[Path], LeftOut]:
    """Return the sorted paths of the images in a folder and its subfolders, and the other files but hidden ones."""
    images, left_out = [], defaultdict(list)
    for path in visible_files(root):
        if os.path.isdir(path):
            left_out[f"within more than {MAXIMUM_DEPTH} folders, or a second link to a folder"].append(path)
        elif path.suffix.lower() in IMAGE_SUFFIXES or (os.path.isfile(path) and is_image(path)):
            images.append(path)
        else:
            left_out[BOXES if path.name == f"{path.parent.name}_boxes.txt" else NO_IMAGE].append(path)
    return images, {reason: [str(each.relative_to(root)) for each in paths] for reason, paths in left_out.items()}


def visible_files(root: Path) -> Iterator[Path]:
    """Yield the files below a folder that are not hidden, and the folders that are not searched, in sorted order."""
    return _entries(root, 0, set())


def _entries(folder: Path, depth: int, seen: set[str]) -> Iterator[Path]:
    seen.add(os.path.realpath(folder))
    try:
        names = sorted(name for name in os.listdir(folder) if name[0] != "." and name.lower() not in SYSTEM_NAMES)
    except OSError as error:
        if depth and folder.name == "lost+found":
            return
        raise ConfigError(f"data.path={folder}: cannot be read ({error.strerror})") from None
    for path in (folder / name for name in names):
        if not os.path.isdir(path):
            yield path
            continue
        # Parts, clients and classes may share a folder by links. Further down, links could multiply without end.
        target = os.path.realpath(path)
        is_loop = Path(os.path.realpath(folder)).is_relative_to(target)
        if is_loop or depth >= MAXIMUM_DEPTH or (depth > 2 and target in seen and path.is_symlink()):
            yield path
        else:
            yield from _entries(path, depth + 1, seen)


def labelled_images(root: Path, clients: bool) -> tuple[list[list[Labelled]], LeftOut]:
    """Return the images for training, followed by those for testing if there are any, and the files left out.

    Raises:
        ConfigError: if there are no images for training.
    """
    paths, left_out = find_images(root)
    parts = _by_split(root, paths, 1 + clients, left_out)
    if not parts["train"]:
        raise _no_images(root, clients, describe_left_out(left_out))
    if not clients and all(each.folders[0] != "images" for each in parts["train"]):
        # Tiny-ImageNet has the classes of val/images in a file, and none for test/images.
        parts["val"] = _annotated(root, parts["val"], left_out)
        for part, reason in (("val", f"without a class, as there is no {ANNOTATIONS}"), ("test", UNLABELLED)):
            if all(each.folders == ("images",) for each in parts[part]):
                _leave_out(root, parts.pop(part), reason, left_out)
    if parts["test"]:
        _leave_out(root, parts["val"], UNUSED_VALIDATION, left_out)
    return [each for each in (parts["train"], parts["test"] or parts["val"]) if each], left_out


def _by_split(root: Path, paths: list[Path], depth: int, left_out: LeftOut) -> dict[str, list[Labelled]]:
    """Return the images for ``train``, ``val`` and ``test``. Those within fewer than ``depth`` folders are left out."""
    images = [Labelled(path, path.relative_to(root).parts[:-1]) for path in paths]
    level = _level_of_splits([each.folders for each in images], depth)
    parts: dict[str, list[Labelled]] = defaultdict(list)
    for image in images:
        part: str | None = "train"
        folders = image.folders
        if level is not None and len(folders) > level:
            part, folders = SPLITS.get(folders[level].lower()), folders[:level] + folders[level + 1 :]
        if part is None:
            _leave_out(root, [image], "in none of the folders train, test and val", left_out)
        elif len(folders) < depth:
            _leave_out(root, [image], "in no folder of a class", left_out)
        else:
            parts[part].append(Labelled(image.path, folders))
    return parts


def _leave_out(root: Path, images: list[Labelled], reason: str, left_out: LeftOut) -> None:
    for image in images:
        left_out.setdefault(reason, []).append(str(image.path.relative_to(root)))


def _annotated(root: Path, images: list[Labelled], left_out: LeftOut) -> list[Labelled]:
    """Give the images in ``val/images`` their classes from ``ANNOTATIONS``, and remove that file from ``left_out``."""
    where = f"data.path={root}: {ANNOTATIONS}"
    if ANNOTATIONS not in left_out.get(NO_IMAGE, ()) or {each.folders[0] for each in images} != {"images"}:
        return images
    left_out[NO_IMAGE].remove(ANNOTATIONS)
    try:
        lines = read_utf8(where, root / ANNOTATIONS)[0].decode().splitlines()
    except (OSError, ValueError) as error:
        raise ConfigError(f"{where} cannot be read ({error_text(error)})") from None
    classes = {cells[0]: cells[1] for line in lines if len(cells := re.findall(r'[^\s,;"]+', line)) > 1}
    if lacking := [each.path.name for each in images if each.path.name not in classes]:
        raise ConfigError(f"{where} lacks {listed(lacking, 3)}; add a line with the name and the class of each")
    return [Labelled(each.path, (classes[each.path.name],)) for each in images]


def _level_of_splits(folders: list[tuple[str, ...]], depth: int) -> int | None:
    """Return the position of ``train`` or ``test`` among the ``folders`` around images; None if there is no division.

    ``depth`` is the number of other folders that each image needs. A class may be called ``train``, too.
    """
    if any(each[0] == "train" for each in folders if len(each) > depth):
        return 0
    parts = [{SPLITS.get(each[level].lower()) for each in folders if len(each) > depth} for level in range(depth + 1)]
    shallow = {SPLITS.get(each[0].lower()) for each in folders if len(each) == depth}
    if "train" in parts[0] and "train" not in shallow:
        return 0
    # Each client, or each class, may have its own division.
    levels = (level for level, found in enumerate(parts) if "train" in found and None not in found)
    return None if shallow else next(levels, None)


def describe_left_out(left_out: LeftOut) -> list[str]:
    """Return a line for each reason, with the number of files and the first of them."""
    return [f"left out {listed(names, 3)}: {reason}" for reason, names in left_out.items() if names]


def _no_images(folder: Path, clients: bool, notes: Sequence[str] = ()) -> ConfigError:
    line = f"data.path={folder}: holds no images, must hold {'CLIENT/' * clients}CLASS/IMAGE.png"
    return ConfigError("; ".join([line, *notes]))
