"""Reads text, JSON and YAML from files that may come from untrusted sources, and writes files atomically.

Reading a file never executes code from it, and never blocks on a pipe or a device.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import io
import json
import os
import pickle
import re
import stat
from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import IO, Any

from fedsim.core.errors import error_text, warn_once

MAXIMUM_TEXT = 2**24
"""Maximum size of text files in bytes. Configurations and manifests are smaller."""

MAXIMUM_DEPTH = 50
"""Maximum number of nested lists and mappings in a JSON or YAML file."""

DISK_FULL_ERRORS = (errno.ENOSPC, errno.EDQUOT)
"""Error numbers of writes to a full disk, or beyond the user's quota."""


def shown(path: Path) -> str:
    """Return a path as messages show it: relative if it is in the working directory."""
    with contextlib.suppress(OSError, ValueError):  # the working directory may have been deleted
        return str(path.relative_to(Path.cwd()))
    return str(path)


def open_plain(path: str | os.PathLike[str]) -> io.BufferedReader:
    """Open a plain file for reading.

    Raises:
        OSError: if the file cannot be opened, or is a folder, a pipe or a device.
    """
    if stat.S_ISREG(os.stat(path).st_mode):
        file = os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb")
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # the path may have been replaced since the first check
            return file
        file.close()
    raise OSError(errno.EINVAL, "is not a plain file", os.fspath(path))


def read_text(path: str | os.PathLike[str]) -> str:
    """Return the content of a text file in UTF-8.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if the file is no text, or is larger than ``MAXIMUM_TEXT``.
    """
    with open_plain(path) as file:
        content = file.read(MAXIMUM_TEXT + 1)
    if len(content) > MAXIMUM_TEXT:
        raise ValueError(f"is larger than {MAXIMUM_TEXT:,} bytes")
    return content.decode()


def read_json(path: str | os.PathLike[str]) -> Any:
    """Return the value in a JSON file; errors as for :func:`read_text`."""
    text = read_text(path)
    try:
        value = json.loads(text)
    except RecursionError:
        raise ValueError("is nested too deeply") from None
    level = [value]  # all values at one depth
    for _ in range(MAXIMUM_DEPTH + 1):
        if not level:
            return value
        next_level: list[Any] = []
        for each in level:
            if type(each) is not str and isinstance(each, (dict, list)):  # most are texts, and this is faster
                next_level += each.values() if isinstance(each, dict) else each
        level = next_level
    raise ValueError("is nested too deeply")


def read_yaml(path: str | os.PathLike[str]) -> Any:
    """Return the value in a YAML file, which may contain plain types only; errors as for :func:`read_text`.

    Anchors are rejected, because a few lines with anchors can expand to more values than fit into memory.
    """
    return pickle.loads(_parsed_yaml(read_text(path)))


@lru_cache(maxsize=4096)
def _parsed_yaml(text: str) -> bytes:
    """Return the pickle of the value in a text. Cached: each stage of a study reads the settings of all its runs."""
    import yaml

    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # ten times as fast, if PyYAML was built with it
    try:
        depth = 0
        for event in yaml.parse(text, loader):  # check the depth first, because the fast loader crashes on deep files
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if depth > MAXIMUM_DEPTH:
                raise ValueError("is nested too deeply")
            if getattr(event, "anchor", None):
                raise ValueError("has anchors (&name), write the values out")
        return pickle.dumps(yaml.load(text, loader))
    except Exception as error:  # PyYAML raises many types of errors
        raise ValueError(error_text(error)) from None


def yaml_text(value: Any) -> str:
    """Return a value of plain types as YAML without anchors, which :func:`read_yaml` can read."""
    import yaml

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: Any) -> bool:
            return True

    text: str = yaml.dump(value, Dumper=Dumper, sort_keys=False)
    return text


def write(path: Path, content: Iterable[Any], wait: bool = False) -> None:
    """Write a file atomically. An existing file or link of this name is replaced.

    Args:
        path: the file; its folder must exist.
        content: bytes and buffers, which are joined.
        wait: return only when the file is on the disk, so that it is complete after a power failure.

    Raises:
        OSError: if the file cannot be written.
    """
    draft = write_draft(path, content, wait)
    try:
        os.replace(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def write_draft(path: Path, content: Iterable[Any], wait: bool = False) -> Path:
    """Write a hidden file beside ``path`` and return its path. It can then be renamed to ``path``.

    Arguments and errors are those of :func:`write`.
    """
    draft = path.with_name(f".{path.name}.{os.getpid()}.draft")
    draft.unlink(missing_ok=True)
    write_new(draft, content, wait)
    return draft


def final_name(name: str) -> str:
    """Return the final name of a draft of :func:`write_draft`, given the draft's name. Other names do not change."""
    return re.sub(r"(^|/)\.([^/]+)\.\d+\.draft$", r"\1\2", name)


def write_new(path: Path, content: Iterable[Any], wait: bool = False) -> None:
    """Write a new file; arguments as for :func:`write`.

    Raises:
        FileExistsError: if the name exists, even as a link without a target.
        OSError: if the file cannot be written.
    """
    with open(path, "xb") as file:
        try:
            file.writelines(content)
            file.flush()
            if wait:
                os.fsync(file.fileno())
        except BaseException:
            path.unlink()
            raise


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write files to a folder, given their contents by relative path. This is not atomic."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def sync(path: Path) -> None:
    """Wait until a file, or the list of files in a folder, is on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_held(file: Path) -> bool:
    """Return whether a file exists and is locked."""
    try:
        return bool(is_locked(file))
    except OSError:
        return False


def is_locked(path: Path) -> bool | None:
    """Return whether :func:`lock_file` holds an existing file, which may be read-only; None without locks."""
    with open_plain(path) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError:
            return None
    return False


def lock_file(path: Path) -> IO[str] | None:
    """Open an existing file and lock it until it is closed; return None if another process has locked it.

    If the file system has no locks, the file is opened without one, and a warning is logged.
    """
    file = open(path, "r+")  # noqa: SIM115 - returned
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    except OSError as error:  # some network file systems
        reason = error.strerror or error_text(error)
        warn_once(f"files cannot be locked here ({reason}): do not let two runs write to the same directory")
    return file
