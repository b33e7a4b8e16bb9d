"""The script that writes the public names of a release with their arguments, ``tests/releases/VERSION/names.txt``.

Run the script once per release, with the Python of an environment in which this release is installed. It lists the
top-level names without ``_`` that a module defines or exports, and the public members of classes::

    python -P tests/support/released_names.py > tests/releases/VERSION/names.txt

A line is a name, followed by its arguments if it can be called: ``fedsim.load(path)``. An argument with a default ends
with ``=``. Members that a class inherits from another listed class are listed there only.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path
from typing import Any


def is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).startswith("fedsim")


def signature_of(value: Any) -> Signature | None:
    """Return the signature of a class or function of fedsim; None for other values."""
    if inspect.isclass(value) and value.__init__.__name__ == "_no_init_or_replace_init":
        return Signature()  # subclasses of a protocol seem to take any arguments until their first object is made
    try:
        return inspect.signature(value) if is_ours(value) and callable(value) else None
    except ValueError:  # a subclass of a built-in class, without a constructor of its own
        return None


def line_of(name: str, value: Any) -> str:
    signature = signature_of(value)
    if signature is None:
        return name
    bare = [
        Parameter(each.name, each.kind, default=each.empty if each.default is each.empty else ...)
        for each in signature.parameters.values()
    ]
    return name + str(Signature(bare)).replace("Ellipsis", "")


def names_in(statements: list[ast.stmt]) -> Iterator[str]:
    """Yield the names that statements define, or export with ``import name as name``."""
    for each in statements:
        if isinstance(each, ast.FunctionDef | ast.ClassDef):
            yield each.name
        elif isinstance(each, ast.Assign | ast.AnnAssign):
            for target in each.targets if isinstance(each, ast.Assign) else [each.target]:
                yield from (one.id for one in getattr(target, "elts", [target]) if isinstance(one, ast.Name))
        elif isinstance(each, ast.ImportFrom):
            yield from (one.name for one in each.names if one.asname == one.name)


def top_level_names() -> list[str]:
    """Return the dotted names in all modules of the installed fedsim."""
    found = {"fedsim.__version__"}
    folders = [import_module(name) for name in ("fedsim", "fedsim.strategies")]
    modules = {each.name for one in folders for each in pkgutil.walk_packages(one.__path__, f"{one.__name__}.")}
    for module in map(import_module, ["fedsim", *sorted(each for each in modules if not each.endswith("__main__"))]):
        source = Path(module.__file__).read_text() if module.__file__.endswith(".py") else ""  # the kernel is in C
        names = {*names_in(ast.parse(source).body), *vars(module).get("__all__", ())}
        found |= {f"{module.__name__}.{name}" for name in names if name[0] != "_" and hasattr(module, name)}
    return sorted(found)


def lines(names: list[str]) -> Iterator[str]:
    values = {name: pkgutil.resolve_name(name) for name in names}
    classes = {value for value in values.values() if inspect.isclass(value)}
    for name, value in values.items():
        yield line_of(name, value)
        if inspect.isclass(value) and name == f"{value.__module__}.{value.__name__}":
            owners = [each for each in value.__mro__ if each is value or (is_ours(each) and each not in classes)]
            for member in sorted({member for each in owners for member in vars(each)}):
                is_public = not member.startswith("_") or member == "__call__"
                if is_public and hasattr(value, member):
                    yield line_of(f"{name}.{member}", getattr(value, member))


if __name__ == "__main__":
    print("\n".join(lines(top_level_names())))
