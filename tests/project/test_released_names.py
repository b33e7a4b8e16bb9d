"""Programs that were written for a release still find its names, and their calls still bind."""

from __future__ import annotations

import functools
import importlib
import inspect
from inspect import Parameter
from pathlib import Path
from typing import Any

import pytest
from support.released_names import signature_of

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
