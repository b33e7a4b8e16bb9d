"""The files that commands write, which must not replace files of the user."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from fedsim.core.disk.files import open_plain, read_text, write, write_draft
from fedsim.core.errors import ConfigError, FedsimError

OUTPUT_LIST = ".fedsim-outputs"
"""Name of the file that lists the output of commands such as ``fedsim report`` in a folder: a hash and a name per line,
as ``sha256sum`` prints them. Listed files may be replaced. All other files belong to the user."""


def is_output(folder: Path, name: str) -> bool:
    """Return whether fedsim has written the file ``name`` in ``folder``, and the user has not changed it since."""
    try:
        if not _is_listed(folder, name):
            return name == OUTPUT_LIST
        return _hash_and_name(folder / name, name) in _read_output_list(folder)
    except OSError:
        return False


def _is_listed(folder: Path, name: str) -> bool:
    return any(line.endswith(f"  {name}") for line in _read_output_list(folder))


def check_outputs(folder: Path, names: Iterable[str], overwrite: bool) -> None:
    """Check that no file of the user would be replaced.

    Args:
        folder: output folder.
        names: files to write, relative to ``folder``.
        overwrite: allow to replace files of the user.

    Raises:
        ConfigError: if a file exists that fedsim has not written, or that was changed since; the message names it.
    """
    if overwrite:
        return
    advice = "choose another place by --out, or add --overwrite"
    for name in names:
        path = folder / name
        if path.parent != folder and path.parent.is_symlink():  # it may lead to a folder with files of the user
            raise ConfigError(f"{path.parent}: is a link; {advice}")
        if os.path.lexists(path) and not is_output(folder, name):
            raise ConfigError(f"{path}: exists, and is not as fedsim has written it; {advice}")


@contextlib.contextmanager
def output(folder: Path, name: str) -> Iterator[Path]:
    """Context that yields the path of an empty draft. At its end the draft is renamed to ``name`` in ``folder``.

    The file is listed in ``OUTPUT_LIST``.

    Raises:
        FedsimError: if the file cannot be written.
    """
    path = folder / name
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = write_draft(path, [])
        try:
            yield draft
            # The list is written before the file is replaced. If the process is killed in between, the old file must
            # still be in the list, so the list gets the hashes of both.
            listed = [line for line in _read_output_list(folder) if not line.endswith(f"  {name}")]
            if is_output(folder, name):
                listed.append(_hash_and_name(path, name))
            listed.append(_hash_and_name(draft, name))
            write(folder / OUTPUT_LIST, [f"{line}\n".encode() for line in listed])
            os.replace(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise FedsimError(f"{path}: cannot be written: {error.strerror or error}") from None


def _read_output_list(folder: Path) -> list[str]:
    try:
        return read_text(folder / OUTPUT_LIST).splitlines()
    except (FileNotFoundError, ValueError):
        return []


def _hash_and_name(path: Path, name: str) -> str:
    """Return the line of the output list for the content of the file ``path`` under the name ``name``."""
    with open_plain(path) as file:
        return f"{hashlib.file_digest(file, 'sha256').hexdigest()}  {name}"
