"""The script that writes the public names of a release with their arguments, ``tests/releases/VERSION/names.txt``.

Run the script once per release, with the Python of an environment in which this release is installed. It lists the
names in an ``__all__``, in ``conf/`` and in the manual, and the members without ``_`` of these classes::

    python -P tests/support/released_names.py > tests/releases/VERSION/names.txt

A line is a name, followed by its arguments if it can be called: ``fedsim.load(path)``. An argument with a default ends
with ``=``. Members that a class inherits from another listed class are listed there only. A class is also
listed in the module that defines it, because runs store this name. The lists up to 0.2.0 have all top-level names.
"""

from __future__ import annotations

import contextlib
import inspect
import pkgutil
import re
import warnings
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


def names_in(text: str) -> Iterator[str]:
    """Yield the dotted names of fedsim that a text mentions or imports."""
    yield from re.findall(r"(?<![\w./-])fedsim(?:\.\w+)+", text)
    for module, names in re.findall(r"from (fedsim[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))


def public_names() -> list[str]:
    """Return the public dotted names of the installed fedsim. The manual is that of the current folder."""
    folders = [import_module(name) for name in ("fedsim", "fedsim.strategies")]
    modules = {each.name for one in folders for each in pkgutil.walk_packages(one.__path__, f"{one.__name__}.")}
    found = set()
    for module in map(import_module, ["fedsim", *sorted(each for each in modules if not each.endswith("__main__"))]):
        found |= {f"{module.__name__}.{name}" for name in vars(module).get("__all__", ())}
    choices = Path(import_module("fedsim.conf").__file__).parent.rglob("*.yaml")
    for path in (*choices, Path("README.md"), *Path("docs").rglob("*.md"), *Path("docs").rglob("*.ipynb")):
        for name in names_in(path.read_text()):
            # The manual also has names of files, and those of the first release.
            old_is_error = warnings.catch_warnings(action="error", category=DeprecationWarning)
            with old_is_error, contextlib.suppress(ImportError, AttributeError, DeprecationWarning):
                pkgutil.resolve_name(name)
                found.add(name)
    classes = [value for value in map(pkgutil.resolve_name, found) if inspect.isclass(value) and is_ours(value)]
    return sorted(found | {f"{each.__module__}.{each.__name__}" for each in classes})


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
    print("\n".join(lines(public_names())))
