"""Handles the user's modules whose files were edited since the program has imported them."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from fedsim.core.errors import warn_once
from fedsim.core.user_code.import_record import RELOADED, TEXTS
from fedsim.core.user_code.snapshot import (
    Snapshot,
    Source,
    current_snapshot,
    imported_text,
    is_autoreloaded,
    keeping,
    read_source,
)
from fedsim.runs.loading import Warn, print_warning
from fedsim.runs.provenance.code.digest import Digest
from fedsim.runs.provenance.code.imported_files import files_of_module


def _is_stale(path: str, present: Source) -> bool:
    imported = imported_text(path)
    if imported is None or imported == present.text:
        return False
    return Source(imported).statements != present.statements


def _saved_at(path: str) -> str:
    """Return the time of a file's edit. With it, each edit gets its own warning."""
    with contextlib.suppress(OSError):
        return time.strftime(" (saved at %H:%M:%S)", time.localtime(os.stat(path).st_mtime))
    return ""


def _stale_text(path: str, consequence: str) -> str:
    module = TEXTS[os.path.abspath(path)][0]
    return (
        f"{os.path.basename(path)} has changed since your program imported it{_saved_at(path)}, and {consequence}; "
        f"call importlib.reload({module}), also for the modules that import it, and run your imports and definitions "
        "again"
    )


def warn_of_stale_modules(modules: Iterable[str]) -> None:
    """Warn of each file of these modules that the program has in another version than the runs of a sweep import."""
    for path in sorted({str(path) for each in modules for path in files_of_module(each).values()}):
        imported_paths().add(path)
        if _is_stale(path, read_source(path)):
            print_warning(_stale_text(path, "the runs use the present file"))


def warn_if_replaced(definition: object, warn: Warn = print_warning) -> None:
    """Warn of a class or function whose module was reloaded, so that the program still has the earlier definition."""
    if not isinstance(definition, type | FunctionType) or definition.__module__ not in RELOADED:
        return
    name, module = definition.__qualname__, sys.modules.get(definition.__module__)
    present = getattr(module, name, definition)
    is_namesake = getattr(present, "__qualname__", None) == name and not hasattr(present, "__wrapped__")
    if (
        module
        and present is not definition
        and is_namesake
        and not is_autoreloaded(module.__name__, str(module.__file__))
    ):
        warn(
            f"{name}: is from before {module.__name__} was reloaded{_saved_at(str(module.__file__))}, and this earlier "
            f"version is used; run `from {module.__name__} import {name}` again, or reload the module that does so"
        )


def warn_if_redefined(definition: Any) -> None:
    """Warn of a notebook's class or function whose cell has since been run again with other code."""
    name = definition.__qualname__
    present = vars(sys.modules["__main__"]).get(name, definition)
    if present is definition or definition.__module__ != "__main__" or hasattr(present, "__wrapped__"):
        return
    is_namesake = type(present) is type(definition) and present.__qualname__ == name
    if is_namesake and Digest(present).sha256 != Digest(definition).sha256:
        warn_once(
            f"{name}: has been defined anew with other code, and the runs use the earlier {name}; for the new one, run "
            "the cells again that use it, such as those with its subclasses and with the study"
        )


def warn_of_stale_run(parts: Iterable[object]) -> None:
    """Warn if a run in the user's own process, which has these parts, uses earlier code than that of the files."""
    snapshot = current_snapshot()
    if snapshot is None or not snapshot.as_imported:
        return
    used = [*map(type, parts)]
    for path in list(snapshot.files):
        with contextlib.suppress(OSError):  # a deleted file cannot be reloaded
            if _is_stale(path, Source(Path(path).read_bytes())):
                warn_once(_stale_text(path, "this run uses the imported version"))
        if RELOADED and imported_text(path) is not None:
            used += vars(sys.modules[TEXTS[path][0]]).values()  # with what it has imported from a reloaded module
    for each in used:
        warn_if_replaced(each, warn_once)


class _Reimports:
    """Takes stale modules out of ``sys.modules`` for one command, so that it checks the code that its runs import."""

    def __init__(self) -> None:
        self.hidden: dict[str, ModuleType] = {}
        self.imported: set[str] = set()
        self._checked: set[str] = set()
        self._stale: set[str] = set()
        """Paths, which stay here after the command has imported them again."""
        self._renewed: set[str] = set()
        """Names of top-level modules and packages."""

    def renew(self, module: str) -> None:
        if module in self._checked or not (files := files_of_module(module)):
            return
        self._checked.add(module)
        paths = set(map(str, files.values()))
        self.imported |= paths
        self._stale |= {path for path in paths if _is_stale(path, read_source(path))}
        if not paths & self._stale:
            return
        # Whole packages, because they have their modules as attributes.
        packages = {name.partition("/")[0].removesuffix(".py") for name in files} - self._renewed
        self._renewed |= packages
        for name in [each for each in sys.modules if each.partition(".")[0] in packages]:
            self.hidden[name] = sys.modules.pop(name)


_REIMPORTS: ContextVar[_Reimports | None] = ContextVar("reimports", default=None)


@contextlib.contextmanager
def one_version(is_one_run: bool = False) -> Iterator[None]:
    """Context of a command, which uses the user's files as they are at its start. Loaded modules return afterwards."""
    if _REIMPORTS.get() is not None:
        yield
        return
    reimports, texts = _Reimports(), dict(TEXTS)
    token = _REIMPORTS.set(reimports)
    try:
        with keeping(Snapshot(imported={} if is_one_run else None)):
            yield
    finally:
        _REIMPORTS.reset(token)
        sys.modules.update(reimports.hidden)
        TEXTS.update({path: each for path, each in texts.items() if each[0] in reimports.hidden})


def imported_paths() -> set[str]:
    """Within :func:`one_version`, return the user's files that the classes and functions of the command import."""
    return (_REIMPORTS.get() or _Reimports()).imported


def renew_if_stale(module: str) -> None:
    """Within :func:`one_version`, let the next import run a module again if it or one of its imports is stale."""
    if (reimports := _REIMPORTS.get()) is not None:
        reimports.renew(module)
