"""Finds images as fedsim 0.1.0 did."""

from __future__ import annotations

from pathlib import Path

from fedsim.data.files.image_paths import IMAGE_SUFFIXES, Labelled, _no_images


def released_images(root: Path, clients: bool) -> list[list[Labelled]]:
    """Return the images in the form of :func:`~fedsim.data.files.image_paths.labelled_images`."""
    parts = []
    for folder in [root / "train", root / "test"] if (root / "train").is_dir() else [root]:
        paths = sorted(folder.glob("*/*/*" if clients else "*/*"))
        images = [each for each in paths if each.suffix.lower() in IMAGE_SUFFIXES]
        if images:
            parts.append([Labelled(each, each.relative_to(folder).parts[:-1]) for each in images])
        elif folder.is_dir():
            raise _no_images(folder, clients)
    return parts
