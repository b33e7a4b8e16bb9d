"""Programs that were written for a release still find its names, and their calls still bind."""

from __future__ import annotations

import functools
import importlib
import inspect
import pkgutil
from inspect import Parameter
from pathlib import Path
from typing import Any

import pytest
from support.released_names import signature_of

from fedsim.legacy.names import MODULES, ROWS, todays_module

LISTS = sorted(Path(__file__).parents[1].glob("releases/*/names.txt"))


@functools.cache
def resolve(name: str) -> Any:
    owner, _, last = name.rpartition(".")
    if owner and hasattr(resolve(owner), last):
        return getattr(resolve(owner), last)
    return importlib.import_module(name)


def broken_call(arguments: str, signature: inspect.Signature) -> str | None:
    """Return how a call with the released ``arguments``, such as ``a, b=, *, c=``, fails today; None if none does."""
    old = inspect.signature(eval(f"lambda {arguments.replace('=', '=None')}: None")).parameters.values()
    new = list(signature.parameters.values())
    positional = [each for each in old if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    for position, each in enumerate(positional):
        if each.kind is each.POSITIONAL_OR_KEYWORD and [one.name for one in new[position:][:1]] != [each.name]:
            return f"{each.name} is not argument {position + 1}"
    for kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
        if any(each.kind is kind for each in old) and not any(each.kind is kind for each in new):
            return f"it has no {kind.description} arguments"
    keywords = [each for each in old if each.kind is each.KEYWORD_ONLY]
    try:
        signature.bind(*positional, **{each.name: each for each in keywords})
        signature.bind(
            *(each for each in positional if each.default is each.empty),
            **{each.name: each for each in keywords if each.default is each.empty},
        )
    except TypeError as error:
        return str(error)
    return None


@pytest.mark.parametrize("path", LISTS, ids=lambda path: path.parent.name)
def test_released_names_exist_and_take_their_arguments(path: Path) -> None:
    broken = {}
    for line in path.read_text().splitlines():
        name, is_callable, arguments = line.removesuffix(")").partition("(")
        try:
            signature = signature_of(resolve(name))
        except ImportError:
            broken[name] = "does not exist"
            continue
        if is_callable:
            broken[name] = "cannot be called" if signature is None else broken_call(arguments, signature)
    assert len(broken) > 1000
    assert {name: why for name, why in broken.items() if why} == {}


def test_every_row_of_the_table_leads_to_the_same_object() -> None:
    for row in ROWS:
        if row.name not in ("", "*") and not row.warns:
            assert pkgutil.resolve_name(f"{row.old}:{row.name}") is pkgutil.resolve_name(f"{row.new}:{row.name}")


def test_a_moved_module_is_one_object_under_both_paths() -> None:
    """Otherwise a patch of the old path would have no effect."""
    for old in MODULES:
        package, _, name = old.rpartition(".")
        vars(resolve(package)).pop(name, None)  # as in a program that has only imported the package
        module = getattr(resolve(package), name)
        assert module is importlib.import_module(old) is importlib.import_module(todays_module(old))
        assert module.__name__ == module.__spec__.name == todays_module(old)


def test_a_star_import_has_the_names_that_have_moved_away() -> None:
    for module, name in (("plots.clients", "client_timeline"), ("core.checks", "ConfigError")):
        found: dict[str, Any] = {}
        exec(f"from fedsim.{module} import *", found)
        assert found[name] is resolve(f"fedsim.{module}.{name}")


@pytest.mark.parametrize(
    ("today", "fits"),
    [
        (lambda a, b=1, new=2, *, c=3, more=4: None, True),
        (lambda a=0, b=1, c=3: None, True),
        (lambda a, new=2, b=1, *, c=3: None, False),
        (lambda a, renamed=1, *, c=3: None, False),
        (lambda a, *, b=1, c=3: None, False),
        (lambda a, b, *, c=3: None, False),
        (lambda a, b=1: None, False),
        (lambda a, b=1, *, c=3, required: None, False),
    ],
)
def test_changes_that_break_a_call_are_found(today: Any, fits: bool) -> None:
    assert (broken_call("a, b=, *, c=", inspect.signature(today)) is None) == fits
