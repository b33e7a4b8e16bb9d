"""Hashes the files in ``strategies/``, which users edit in a clone of fedsim. Each run uses only a few of them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedsim import core
from fedsim.core.user_code.introspection import modules_of
from fedsim.core.user_code.snapshot import Source, imported_text, read_source
from fedsim.runs.provenance.code.imported_files import imports_of
from fedsim.runs.provenance.named_files import file_sha256
from fedsim.runs.provenance.stored_files import CodeVersion

PREFIX = "fedsim/strategies/"
"""The beginning of their names, as in an installed package."""

_PACKAGE = Path(core.__file__).parents[1]
# In a checkout, the strategies are beside the package. In an installed package, they are inside.
_FOLDER = _PACKAGE / "strategies" if (_PACKAGE / "strategies").is_dir() else _PACKAGE.parent / "strategies"


@lru_cache(maxsize=1)  # files may be edited during a run, which does not change the imported modules
def all_strategies() -> dict[str, str]:
    """Return the hash of each file, by name."""
    return {f"{PREFIX}{path.name}": file_sha256(path) for path in _FOLDER.glob("*.py")}


def used_strategies(objects: Iterable[Any], imports: Iterable[str]) -> dict[str, Mapping[str, str]]:
    """Return the hashes of the texts that this process has loaded for a run.

    Args:
        objects: the run's objects. The files with their classes and bases are ``defining``.
        imports: the modules that the user's code imports. These files, and all that any file imports, are ``imported``.
    """
    defining, hashes = _names_of(sorted(modules_of(objects))), {}
    names = [*defining, *_names_of(imports)]
    for name in names:  # grows
        if name not in hashes and (path := _path_of(name)):
            source = Source(imported_text(str(path)) or path.read_bytes())
            hashes[name] = f"{source.sha256} {source.statements}"  # the second may differ with Python's version
            names += _names_of(imports_of(name, source.text))
    return {
        "defining": {name: each for name, each in hashes.items() if name in defining},
        "imported": {name: each for name, each in hashes.items() if name not in defining},
    }


def present_strategy(name: str) -> CodeVersion | None:
    """Return the version of a file as the running command has first read it; None if it is gone."""
    if (path := _path_of(name)) is None:
        return None
    source = read_source(path)
    return CodeVersion(source.sha256, source.statements)


def _names_of(modules: Iterable[str]) -> list[str]:
    names = (f"{each.replace('.', '/')}.py" for each in modules)
    return [name for name in names if name.startswith(PREFIX)]


def _path_of(name: str) -> Path | None:
    stem = name.removeprefix(PREFIX).removesuffix(".py")
    if not all(map(str.isidentifier, stem.split("/"))):  # a stranger's run may have any name
        return None
    return next(
        (each for each in (_FOLDER / f"{stem}.py", _FOLDER / stem / "__init__.py") if os.path.isfile(each)), None
    )
