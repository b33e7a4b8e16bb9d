"""The reference of the Python API: the names in each ``__all__``, the classes of all choices, and their base classes.

An object is described once, under its shortest name. The pages of other packages that export it link there.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
from collections import defaultdict
from importlib import import_module
from typing import Any

from sphinx.pycode import ModuleAnalyzer

import fedsim
from docs.site.docstrings import escaped
from docs.site.markup import block, join, prose, table
from docs.site.settings import choices, target
from fedsim.configuration.choices import GROUPS
from fedsim.report.base import BaseReport

IN_THE_MANUAL = (
    "fedsim.inversion.Inversion",
    "fedsim.inversion.Reconstruction",
    "fedsim.problems.gradients.batch.Batch",
    "fedsim.runs.guarantee.Guarantee",
)
"""Classes that the manual uses, although no ``__all__`` and no choice names them."""


def exported() -> dict[str, Any]:
    """Return the objects in the ``__all__`` of fedsim and of its packages, by their full names."""
    names = [each.name for each in pkgutil.walk_packages(fedsim.__path__, "fedsim.") if each.ispkg]
    return {
        f"{package.__name__}.{name}": getattr(package, name)
        for package in (fedsim, *map(import_module, names))
        for name in getattr(package, "__all__", ())
    }


def _public() -> dict[str, Any]:
    """Return all objects of the reference by their full names, but for strategies, which have their own pages."""
    found = exported()
    targets = {target(path) for group in GROUPS for path in choices(group).values()}
    for name in (*sorted(filter(None, targets)), *IN_THE_MANUAL):
        found[name] = pkgutil.resolve_name(name)
    for each in list(found.values()):
        for base in getattr(each, "__mro__", ()):
            if base.__module__.startswith("fedsim.") and base.__name__[0] != "_" and not _is_in(base, found):
                found[f"{base.__module__}.{base.__name__}"] = base
    return {name: each for name, each in found.items() if not name.startswith("fedsim.strategies.")}


def _is_in(wanted: Any, objects: dict[str, Any]) -> bool:
    return any(each is wanted for each in objects.values())


def pages() -> dict[str, str]:
    """Return the pages by their paths: the names at the top, and a page for each package or module below."""
    public = _public()
    names_of = defaultdict(list)
    for name, each in public.items():
        if not inspect.ismodule(each):
            names_of[id(each), name.rpartition(".")[2]].append(name)
    described, linked, top = defaultdict(list), defaultdict(list), []
    for names in names_of.values():
        shortest, each = min(names, key=lambda name: name.count(".")), public[names[0]]
        origin, docstring = _origin(shortest, each)
        modules = [name.rpartition(".")[0] for name in names if name.count(".") > 1] or [origin]
        home = max(modules, key=lambda module: (origin.startswith(module), len(module)))
        described[home].append(_entry(shortest, each, docstring))
        for module in set(modules) - {home}:
            linked[module].append(f":py:obj:`~{shortest}`")
        if shortest.count(".") == 1:
            top.append((f"{{py:obj}}`~{shortest}`", _summary(docstring)))
    modules = sorted({*described, *linked})
    below = ((f"[`{name}`](api/{name}.rst)", _summary(inspect.getdoc(sys.modules[name]) or "")) for name in modules)
    overview = join(
        "# Python API",
        "Public is what this reference or the manual names, with the members of such a class that do not begin with "
        "`_`. Other names may change.",
        "The class of each strategy is on [its page](strategies.md).",
        block(".. py:module:: fedsim", "{eval-rst}"),
        "## Names in `fedsim`",
        table(("name", "what it is"), sorted(top, key=lambda row: row[0].lower())),
        "## Packages and modules",
        table(("name", "what it has"), below),
    )
    texts = {f"docs/reference/api/{name}.rst": _module(name, described[name], linked[name]) for name in modules}
    return {"docs/reference/api.md": overview, **texts}


def _origin(name: str, value: Any) -> tuple[str, str]:
    """Return the name of the module that defines an object, and its docstring."""
    if callable(value) and getattr(value, "__module__", "").startswith("fedsim."):
        return value.__module__, inspect.getdoc(value) or ""
    short = name.rpartition(".")[2]
    holders = [key for key, module in list(sys.modules.items()) if key.startswith("fedsim.") and short in vars(module)]
    for module in holders:
        if lines := ModuleAnalyzer.for_module(module).find_attr_docs().get(("", short)):
            return module, "\n".join(lines)
    return min(holders, key=len), ""


def _summary(docstring: str) -> str:
    return prose(docstring.partition("\n\n")[0])


def _entry(name: str, value: Any, docstring: str) -> str:
    if inspect.isclass(value):
        # The base of the reports has no entry of its own.
        bases = ":inherited-members:" if issubclass(value, BaseReport) else ":show-inheritance:"
        return f".. autoclass:: {name}\n   :members:\n   :special-members: __call__, __getitem__\n   {bases}"
    if callable(value) and getattr(value, "__module__", "").startswith("fedsim."):
        return f".. autofunction:: {name}"
    module, _, short = name.rpartition(".")
    # autodata finds no docstring for a name that is imported from another module.
    return f".. py:data:: {short}\n   :module: {module}\n\n   {' '.join(escaped(docstring).split())}"


def _module(name: str, entries: list[str], links: list[str]) -> str:
    also = f"Also exported here: {', '.join(links)}." if links else ""
    title = f"``{name}``"
    return join(f"{title}\n{'=' * len(title)}", f".. automodule:: {name}", also, *entries)
