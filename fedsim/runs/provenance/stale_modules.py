"""Handles the user's modules whose files she has edited since her program has imported them."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import FunctionType, ModuleType

from fedsim.core.errors import warn_once
from fedsim.core.import_record import TEXTS
from fedsim.core.snapshot import Snapshot, Source, current_snapshot, imported_text, keeping, read_source
from fedsim.runs.loading import print_warning
from fedsim.runs.provenance.imported_files import files_of_module

__all__: list[str] = []


def _is_stale(path: str, present: Source) -> bool:
    imported = imported_text(path)
    if imported is None or imported == present.text:
        return False
    return Source(imported).statements != present.statements


def _stale_text(path: str, consequence: str) -> str:
    module = TEXTS[os.path.abspath(path)][0]
    return (
        f"{os.path.basename(path)} has changed since your program imported it, and {consequence}; call "
        f"importlib.reload({module}), also for the modules that import it, and run your imports and definitions again"
    )


def warn_of_stale_modules(modules: Iterable[str]) -> None:
    """Warn of each file of these modules that the program has in another version than the runs of a sweep import."""
    for path in sorted({str(path) for each in modules for path in files_of_module(each).values()}):
        if _is_stale(path, read_source(path)):
            print_warning(_stale_text(path, "the runs use the present file"))


def warn_if_replaced(definition: type | FunctionType) -> None:
    """Warn of a class or function whose module was reloaded, so that the program still has the earlier definition."""
    module, name = definition.__module__, definition.__qualname__
    present = getattr(sys.modules.get(module), name, definition)
    is_namesake = getattr(present, "__qualname__", None) == name and not hasattr(present, "__wrapped__")
    if module != "__main__" and present is not definition and is_namesake:
        print_warning(
            f"{name}: is from before {module} was reloaded, and the runs use this earlier version; run "
            f"`from {module} import {name}` again"
        )


def warn_of_stale_run() -> None:
    """Warn of each file whose loaded module a run in the user's own process uses, and which has changed since."""
    snapshot = current_snapshot()
    if snapshot is not None and snapshot.as_imported:
        for path in list(snapshot.files):
            with contextlib.suppress(OSError):  # a deleted file cannot be reloaded
                if _is_stale(path, Source(Path(path).read_bytes())):
                    warn_once(_stale_text(path, "this run uses the imported version"))


class _Reimports:
    """Takes stale modules out of ``sys.modules`` for one command, so that it checks the code that its runs import."""

    def __init__(self) -> None:
        self.hidden: dict[str, ModuleType] = {}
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
    """Context of a command, which uses the user's files as they are at its start. Her own modules return afterwards."""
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


def renew_if_stale(module: str) -> None:
    """Within :func:`one_version`, let the next import run a module again if it or one of its imports is stale."""
    if (reimports := _REIMPORTS.get()) is not None:
        reimports.renew(module)
