"""Finds the user's source files that a file imports, by reading them. So imports within functions are found, too."""

from __future__ import annotations

import ast
import importlib.util
import os
import sys
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from fedsim.core.user_code.introspection import is_fedsim, is_user_code
from fedsim.core.user_code.snapshot import has_source, is_installed, read_source


def imported_files(
    name: str, path: Path, tried: set[tuple[str, str]] | None = None, anywhere: bool = False
) -> dict[str, Path]:
    """Return the files that a file of the user imports from its folder and below, directly or through others.

    Args:
        name: name of the file within the folder from which it is imported, such as ``package/module.py``.
        path: the file.
        tried: shared by calls for several files, so that each returns and reads only what earlier ones have not.
        anywhere: also return the user's files in other folders, such as those of an editable package.

    Returns:
        The files by such names; none for a file of an installed package.
    """
    depth = name.count("/")
    if not is_user_code(str(path)) or depth >= len(path.parents):
        return {}
    found, waiting = dict[str, Path](), [(str(path.parents[depth]), name)]
    tried = set() if tried is None else tried
    while waiting:
        folder, importer = waiting.pop()
        for module in imports_of(importer, read_source(f"{folder}/{importer}").text):
            stem = module.replace(".", "/")
            if is_fedsim(module) or (folder, stem) in tried:
                continue
            tried.add((folder, stem))
            root, files = folder, _files_at(folder, stem)
            if anywhere and not files and (other := _root_of(stem.partition("/")[0])):
                root, files = other, _files_at(other, stem)
            found |= {each: Path(root, each) for each in files}
            waiting += [(root, each) for each in files]
    return found


def loaded_files(module: str, tried: set[tuple[str, str]] | None = None, anywhere: bool = False) -> dict[str, Path]:
    """Return the file of a loaded module outside fedsim, and its :func:`imported_files`."""
    path = Path(getattr(sys.modules.get(module), "__file__", None) or "")
    if is_fedsim(module) or path.suffix != ".py" or not has_source(str(path)):  # its file may have been renamed
        return {}
    name = file_name(module, path)
    return {name: path, **imported_files(name, path, tried, anywhere)}


def file_name(module: str, path: Path) -> str:
    """Return the name of a module's file within the folder from which it is imported, such as ``package/module.py``."""
    packages = module.split(".")
    if path.stem != "__init__":
        packages.pop()
    return "/".join([*packages, path.name])


def files_of_module(module: str) -> dict[str, Path]:
    """Return the user's files that the import of a module may run, by name. It need not be loaded, and is not run."""
    words, found = module.split("."), dict[str, Path]()
    tried: set[tuple[str, str]] = set()
    if root := _root_of(words[0]):
        for end in range(len(words)):
            for name in _files_at(root, "/".join(words[: end + 1])):
                found |= {name: Path(root, name), **imported_files(name, Path(root, name), tried, anywhere=True)}
    return found


def file_named(name: str, place: object = None) -> Path | None:
    """Return the user's file that an import would find for a name such as ``package/module.py``; else None.

    ``place`` is where a stored run has found it, whose code may have extended ``sys.path``.
    """
    words, paths = name.removesuffix(".py").split("/"), []
    if all(map(str.isidentifier, words)):  # a stranger's run may have any name
        paths.append(os.path.join(_root_of(words[0]) or os.getcwd(), name))
    if isinstance(place, str):
        paths.append(os.path.abspath(place))
    return next((Path(each) for each in paths if each.endswith(".py") and has_source(each)), None)


def _files_at(folder: str, stem: str) -> list[str]:
    # pathlib takes four times as long, for hundreds of names
    return [each for each in (f"{stem}.py", f"{stem}/__init__.py") if has_source(f"{folder}/{each}")]


def _root_of(package: str) -> str | None:
    """Return the folder from which a top-level module of the user is imported; None for other modules."""
    if package in sys.stdlib_module_names or package == "__main__" or is_fedsim(package):
        return None
    try:
        spec = importlib.util.find_spec(package)
    except (ImportError, ValueError):  # the second for a module that a program has made
        return None
    place = spec and next(iter(spec.submodule_search_locations or ()), spec.origin)
    if not place or not os.path.isabs(place) or not is_user_code(str(place)):  # transformers gives a Path
        return None
    return None if is_installed(package, os.path.dirname(place)) else os.path.dirname(place)


@lru_cache(maxsize=1024)
def imports_of(name: str, source: bytes) -> tuple[str, ...]:
    """Return the modules that a file such as ``package/module.py`` may import, with all their packages."""
    try:
        modules = list(_named_modules(ast.parse(source), name.split("/")[:-1]))
    except (SyntaxError, ValueError):  # it is being edited, or is never imported
        return ()
    return tuple(dict.fromkeys(".".join(each[: end + 1]) for each in modules for end in range(len(each))))


def _named_modules(tree: ast.AST, package: list[str]) -> Iterator[list[str]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            yield from (each.name.split(".") for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) + 1 - node.level] if node.level else []
            base += node.module.split(".") if node.module else []
            yield from ([*base, each.name] for each in node.names)
        elif not isinstance(node, ast.expr):  # most nodes are in expressions, which have no imports
            yield from _named_modules(node, package)
