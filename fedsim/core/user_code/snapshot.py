"""Keeps one version of the user's code and yaml files for a whole command, even if they are edited meanwhile.

A :class:`Snapshot` has the text of each file from the first time that the command has read it. It is sent to the
processes of the runs, which import from it. Modules keep their paths, and no file is written.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import glob
import hashlib
import linecache
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import cache_from_source, decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

from typing_extensions import override

from fedsim.core.user_code.import_record import TEXTS, Recorder
from fedsim.core.user_code.introspection import is_fedsim, is_user_code


@dataclass
class Source:
    """The content of a file."""

    text: bytes

    @property
    def sha256(self) -> str:
        """The hash of its bytes."""
        return hashlib.sha256(self.text).hexdigest()

    @cached_property  # travels with a snapshot, so that no run parses the file for this
    def statements(self) -> str:
        """The hash of its Python statements, without comments, docstrings and layout."""
        return _statements_sha256(self.text)


@lru_cache(maxsize=1024)
def _statements_sha256(text: bytes) -> str:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import shows them, with the file's name
            tree = ast.parse(text)
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
                del node.body[0]
        text = ast.unparse(tree).encode(errors="backslashreplace")
    except (SyntaxError, ValueError, RecursionError):  # then every byte counts
        pass
    return hashlib.sha256(text).hexdigest()


def _is_own_file(module: str, path: object) -> bool:
    """Return whether a module with this path is Python source of the user."""
    if not (isinstance(path, str) and path.endswith(".py")) or is_fedsim(module) or not is_user_code(path):
        return False
    depth = module.count(".") + (os.path.basename(path) == "__init__.py")
    return not is_installed(module.partition(".")[0], os.path.abspath(os.path.join(path, *[os.pardir] * (depth + 1))))


def is_installed(package: str, folder: str) -> bool:
    """Return whether pip has put a top-level module or package into a folder, as ``pip install --target`` does."""
    return package in _installed_in(folder)


@lru_cache(maxsize=256)
def _installed_in(folder: str) -> set[str]:
    names = set()
    for record in glob.glob(os.path.join(glob.escape(folder), "*.dist-info", "RECORD")):
        with contextlib.suppress(OSError), open(record, encoding="utf-8", errors="replace") as file:
            names |= {line.partition(",")[0].partition("/")[0].removesuffix(".py") for line in file}
    return names


def imported_text(path: str) -> bytes | None:
    """Return the text of a file as its loaded module has it; None if no such module is loaded."""
    name, _ = TEXTS.get(path := os.path.abspath(path), ("", b""))
    file = getattr(sys.modules.get(name), "__file__", None)
    if not file or os.path.abspath(file) != path:
        return None
    if is_autoreloaded(name, file):
        TEXTS[path] = name, Path(path).read_bytes()
    return TEXTS[path][1]


def is_autoreloaded(module: str, file: str) -> bool:
    """Return whether IPython's ``%autoreload`` has applied the present file. It patches functions without an import."""
    with contextlib.suppress(AttributeError, KeyError, OSError):  # there is no IPython, or no such extension
        reloader = vars(builtins)["get_ipython"]().magics_manager.registry["AutoreloadMagics"]._reloader
        return bool(reloader.modules_mtimes[module] == os.stat(file).st_mtime and file not in reloader.failed)
    return False


@dataclass(eq=False)
class Snapshot:
    """The files that a command has read. It is also the entry of ``sys.meta_path`` that imports from them.

    Attributes:
        as_imported: keep the text that a loaded module was imported with, instead of its present file.
        files: by absolute path.
        imported: the path of each module that the present run has imported, by the module's name; None while a
            command prepares many runs.
    """

    as_imported: bool = False
    files: dict[str, Source] = field(default_factory=dict)
    imported: dict[str, str] | None = field(default_factory=dict)

    def read(self, path: str, reader: Callable[[Path], bytes] = Path.read_bytes) -> Source:
        """Return the kept version of a file; only the first call reads it."""
        if path not in self.files:
            text = imported_text(path) if self.as_imported else None
            self.files[path] = Source(reader(Path(path)) if text is None else text)
        return self.files[path]

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find a module as Python does, but load one of the user from its kept text, also if its file is gone."""
        finders = [each for each in sys.meta_path if not isinstance(each, Snapshot | Recorder)]
        if name.partition(".")[0] == "fedsim":  # its own finder calls all others
            return None
        specs = (each.find_spec(name, path, target) for each in finders if hasattr(each, "find_spec"))
        spec = next(filter(None, specs), None)
        if spec is None or spec.loader is None:  # the second is a folder without __init__.py
            file = self._kept_file(name, path)
        elif type(spec.loader) is SourceFileLoader and _is_own_file(name, spec.origin):
            file = spec.origin
        else:
            file = None
        if file is None:
            return spec
        return spec_from_file_location(name, file, loader=_Loader(name, file))

    def _kept_file(self, name: str, folders: Sequence[str] | None) -> str | None:
        for folder in sys.path if folders is None else folders:
            stem = os.path.abspath(os.path.join(folder, name.rpartition(".")[2]))
            for file in (os.path.join(stem, "__init__.py"), f"{stem}.py"):
                if file in self.files:
                    return file
        return None


class _Loader(SourceFileLoader):
    """Loads the kept text of a module."""

    @override
    def get_code(self, fullname: str | None) -> CodeType:
        text = read_source(self.path).text
        TEXTS[os.path.abspath(self.path)] = self.name, text
        if (snapshot := current_snapshot()) and snapshot.imported is not None:
            snapshot.imported[self.name] = self.path
        with contextlib.suppress(OSError, SyntaxError):
            # Python's own test of its cache misses an edit within the same second.
            if os.stat(cache_from_source(self.path)).st_mtime_ns > os.stat(self.path).st_mtime_ns:
                code = super().get_code(self.name)
                if code and Path(self.path).read_bytes() == text:
                    return code
        return self.source_to_code(text, self.path)


def current_snapshot() -> Snapshot | None:
    """Return the snapshot of the running command; None outside of commands."""
    return next((each for each in sys.meta_path if isinstance(each, Snapshot)), None)


def read_source(path: str | Path, reader: Callable[[Path], bytes] = Path.read_bytes) -> Source:
    """Return the version of a file that the running command uses; outside of commands, the present one."""
    snapshot = current_snapshot()
    if snapshot is None:
        return Source(reader(Path(path)))
    return snapshot.read(os.path.abspath(path), reader)


def has_source(path: str) -> bool:
    """Return whether :func:`read_source` can return a file."""
    if os.path.isfile(path):
        return True
    snapshot = current_snapshot()
    if snapshot is None:
        return False
    return os.path.abspath(path) in snapshot.files or (snapshot.as_imported and imported_text(path) is not None)


@contextlib.contextmanager
def keeping(snapshot: Snapshot) -> Iterator[Snapshot]:
    """Within the block, files are read through a snapshot, which is yielded. That of an outer block stays."""
    if (outer := current_snapshot()) is not None:
        yield outer
        return
    sys.meta_path.insert(0, snapshot)
    try:
        yield snapshot
    finally:
        _forget_snapshots()


def adopt_snapshot(snapshot: Snapshot | None) -> None:
    """In a process that works for a command, read files through the command's snapshot from now on."""
    if snapshot is None:
        return
    snapshot.imported = {}
    if snapshot is current_snapshot():  # a launcher that starts no process
        return
    _forget_snapshots()
    sys.meta_path.insert(0, snapshot)
    for path, source in snapshot.files.items():
        if path.endswith(".py"):
            # Tracebacks and `inspect` read lines from here. An entry without a time is never compared with its file.
            with contextlib.suppress(SyntaxError, UnicodeError):
                linecache.cache[path] = len(source.text), None, decode_source(source.text).splitlines(True), path


def _forget_snapshots() -> None:
    sys.meta_path[:] = [each for each in sys.meta_path if not isinstance(each, Snapshot)]
