"""Finds the modules of libraries that a run imports. A module that is missed only costs time.

The launcher reads them from the user's code, which it has imported. The process of a run notes the others.
A library is what is installed or belongs to Python. An editable installation is the user's code.
"""

from __future__ import annotations

import contextlib
import os
import pickletools
import sys
from collections.abc import Iterable
from importlib.abc import MetaPathFinder
from pathlib import Path
from typing import Any

from typing_extensions import override

from fedsim.core.user_code.introspection import is_user_code, modules_of, package_of
from fedsim.runs.parts import objects_of, with_nested
from fedsim.runs.provenance.code.imported_files import file_name, imports_of


def file_of(name: str) -> str:
    """Return the file of a loaded module; empty if it has none, or if this is not the name by which it was imported."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    if getattr(spec, "name", None) != name or not getattr(spec, "has_location", False):
        return ""
    return os.path.abspath(getattr(spec, "origin", ""))


def _is_library(name: str) -> bool:
    return bool(file := file_of(name)) and not is_user_code(file)


def modules_in(pickled: bytes) -> list[str]:
    """Return the loaded modules that a pickle names."""
    return [each for _, each, _ in pickletools.genops(pickled) if isinstance(each, str) and each in sys.modules]


def libraries_of(modules: Iterable[str]) -> list[str]:
    """Return those of these modules that are libraries, and those that the others import, also through further files.

    Modules that this process has not loaded are left out: they may be for other platforms, or for plots.
    """
    found: dict[str, None] = {}
    names = list(modules)
    for name in names:  # grows
        if name not in found and name in sys.modules:
            found[name] = None
            names.append(name.rpartition(".")[0])
            if file_of(name) and not _is_library(name):
                path = Path(file_of(name))
                with contextlib.suppress(OSError):  # the file may have been renamed
                    names += imports_of(file_name(name, path), path.read_bytes())
    return [name for name in found if _is_library(name)]


class SeenImports(MetaPathFinder):
    """Notes the imports of this process from now on. These include those in functions, also within torch and fedsim.

    It ignores those after a change of the environment, which the user's code may have made for the library.
    """

    def __init__(self) -> None:
        self._is_shareable: dict[str, bool] = {}
        self._environment = dict(os.environ)
        sys.meta_path.insert(0, self)

    @override
    def find_spec(self, fullname: str, path: Any, target: Any = None) -> None:
        # The last search decides: an earlier one may only have checked whether the module exists.
        self._is_shareable[fullname] = dict(os.environ) == self._environment

    def libraries(self) -> list[str]:
        """Return the modules of libraries that were imported, in this order."""
        return [name for name, is_shareable in self._is_shareable.items() if is_shareable and _is_library(name)]


def own_packages(run: Any) -> set[str]:
    """Return the packages that define parts of a run. Even if they are installed, they count as the user's code."""
    return {package_of(name) for name in modules_of(with_nested(objects_of(run)))} - {"fedsim"}
