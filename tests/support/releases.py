"""Packs and unpacks the runs that each release has stored, ``tests/releases/VERSION/runs.tar.xz``.

To look at the runs of a release, unpack them with ``tar xf``.

The releases 1f05eae, 0.1.0, 0.13.0, 0.14.0 and 0.15.0 have the formats 0 to 4. Of the others, only the runs are kept
that show a branch of the steps in ``fedsim/formats``.
"""

from __future__ import annotations

import atexit
import functools
import io
import shutil
import tarfile
import tempfile
from pathlib import Path

RELEASES = Path(__file__).parents[1] / "releases"
"""Has a folder for each release, with its archive."""

ARCHIVE = "runs.tar.xz"


def pack(folder: Path, archive: Path) -> None:
    """Write the files below ``folder`` to an archive whose bytes depend only on their names and contents."""
    files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    with tarfile.open(archive, "w:xz", format=tarfile.GNU_FORMAT) as packed:
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(name)  # without an owner or a time
            member.size = len(content)
            packed.addfile(member, io.BytesIO(content))


def unpack(archive: Path, folder: Path) -> None:
    """Write the files of an archive into ``folder``. Python has no safe ``extractall`` before 3.11.4."""
    with tarfile.open(archive) as packed:
        for member in packed:
            path = (folder / member.name).resolve()
            if not (member.isfile() and path.is_relative_to(folder.resolve())):
                raise ValueError(f"{archive}: {member.name} is no plain file within the archive")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(packed.extractfile(member).read())


@functools.cache
def stored_folders(release: str) -> set[str]:
    """Return the folders in the archive of a release, such as ``complete/fedadam``, without unpacking it."""
    with tarfile.open(RELEASES / release / ARCHIVE) as packed:
        return {name[:end] for name in packed.getnames() for end, letter in enumerate(name) if letter == "/"}


@functools.cache
def unpacked(release: str) -> Path:
    """Return a temporary folder with the runs of a release. All tests of a process share it: change only copies."""
    folder = Path(tempfile.mkdtemp(prefix=f"fedsim-{release}-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    unpack(RELEASES / release / ARCHIVE, folder)
    return folder
