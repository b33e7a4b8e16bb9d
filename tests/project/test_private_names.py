"""The lists of the private names of torch and Ray: the libraries have each name, and the source uses exactly these."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from support.private_names import OF_RAY, OF_TORCH, WHILE_RUNNING
from torch import nn

import fedsim

PACKAGE = Path(fedsim.__file__).parent
INSTANCES = {"torch.nn.Module": nn.Module, "torch.nn.Conv2d": lambda: nn.Conv2d(1, 1, 1)}
LISTED = {
    word
    for names in (OF_TORCH, OF_RAY, WHILE_RUNNING)
    for owner, each in names.items()
    for word in (*owner.split("."), *each.split())
}


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


@cache
def sources() -> dict[str, str]:
    return {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}


@cache
def names_in_torch() -> set[str]:
    """Private names that code can reach without a path from ``torch``: by an object, or by a string."""
    holders = torch.Tensor, nn.Conv2d(1, 1, 1), nn.BatchNorm1d(1), nn.LSTM(1, 1), nn.modules.module
    return {name for each in holders for name in dir(each) if is_private(name)}


def private_names(text: str) -> Iterator[str]:
    """Yield the private names of torch and Ray in a file."""
    nodes = list(ast.walk(ast.parse(text)))
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    aliases, uses_ray = {}, 'import_module("ray' in text
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            aliases |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
        elif isinstance(node, ast.Import):
            aliases |= {each.asname or each.name: each.name for each in node.names}
        elif isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.Call):
            aliases[ast.unparse(node.target)] = _path(node.value, {})
    paths = list(aliases.values())
    for node in nodes:
        if isinstance(node, ast.Attribute):
            paths.append(_path(node, aliases))
            is_foreign = is_private(node.attr) and node.attr not in own and ast.unparse(node.value) != "self"
            if is_foreign and (node.attr in names_in_torch() or uses_ray):
                yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            paths += [node.value] if re.fullmatch(r"\w+(\.\w+)+", node.value) else []
            yield from {node.value} & names_in_torch()
    for first, *others in (each.split(".") for each in paths):
        if first in ("torch", "aten", "ray"):
            # The next name after a private module is private, too.
            yield from (x for before, x in pairwise([first, *others]) if is_private(x) or is_private(before))


def _path(node: ast.expr, aliases: dict[str, str]) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_path(node.value, aliases)}.{node.attr}"
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "import_module":
        return str(getattr(node.args[0], "value", ""))
    return aliases.get(node.id, node.id) if isinstance(node, ast.Name) else ""


@pytest.mark.parametrize("names", [OF_TORCH, OF_RAY])
def test_the_library_has_each_name(names: dict[str, str]) -> None:
    for path, each in names.items():
        owner = INSTANCES[path]() if path in INSTANCES else pkgutil.resolve_name(path)
        assert [name for name in each.split() if not hasattr(owner, name)] == [], path


def test_ray_has_the_names_that_it_sets_while_it_runs() -> None:
    for path, each in WHILE_RUNNING.items():
        assert set(each.split()) <= set(re.findall(r"\w+", inspect.getsource(pkgutil.resolve_name(path)))), path


def test_the_search_finds_each_kind_of_use() -> None:
    text = """
from torch import nn
from torch.utils._a import b
core: Any = import_module("ray._c")
nn.utils._d(core.e, layer._state_dict_hooks, getattr(layer, "_flat_weights"), job._f, self._apply, torch.g)
"""
    assert set(private_names(text)) == {"_a", "b", "_c", "_d", "e", "_state_dict_hooks", "_flat_weights", "_f"}


def test_the_source_uses_exactly_the_listed_names() -> None:
    unlisted = {(file, name) for file, text in sources().items() for name in private_names(text) if name not in LISTED}
    assert unlisted == set()
    defining = {word for path in WHILE_RUNNING for word in path.split(".")}  # the source need not import these
    assert LISTED - defining - set(re.findall(r"\w+", "\n".join(sources().values()))) == set()
