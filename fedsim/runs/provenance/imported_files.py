"""Finds the user's source files that a file imports, by reading them. So imports within functions are found, too."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from fedsim.core.introspection import is_user_code


def imported_files(name: str, path: Path, tried: set[tuple[str, str]] | None = None) -> dict[str, Path]:
    """Return the files that a file of the user imports from its folder and below, directly or through others.

    Args:
        name: name of the file within the folder from which it is imported, such as ``package/module.py``.
        path: the file.
        tried: shared by calls for several files, so that each returns and reads only what earlier ones have not.

    Returns:
        The files by such names; none for a file of an installed package.
    """
    depth = name.count("/")
    if not is_user_code(str(path)) or depth >= len(path.parents):
        return {}
    root, found, waiting = path.parents[depth], {}, [name]
    tried, folder = set() if tried is None else tried, str(root)
    while waiting:
        importer = waiting.pop()
        for stem in _imports(importer, (root / importer).read_bytes()):
            if (folder, stem) in tried:
                continue
            tried.add((folder, stem))
            for each in (f"{stem}.py", f"{stem}/__init__.py"):
                if os.path.isfile(f"{folder}/{each}"):  # pathlib takes four times as long, for hundreds of names
                    found[each] = root / each
                    waiting.append(each)
    return found


@lru_cache(maxsize=256)
def _imports(name: str, source: bytes) -> frozenset[str]:
    """Return what a file may import, as paths without suffix such as ``package/module``, with all their packages."""
    try:
        modules = list(_named_modules(ast.parse(source), name.split("/")[:-1]))
    except (SyntaxError, ValueError):  # it is being edited, or is never imported
        return frozenset()
    return frozenset("/".join(each[: end + 1]) for each in modules if each[0] != "fedsim" for end in range(len(each)))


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
