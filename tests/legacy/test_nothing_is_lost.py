"""The old names are added to today's classes, and take nothing away from them."""

from __future__ import annotations

import ast
import inspect
import pkgutil
from dataclasses import dataclass
from numbers import Real
from typing import Any

import fedsim
from fedsim.legacy import members
from fedsim.legacy.table import ARGUMENTS, MEMBERS, POSITIONS
from fedsim.strategies.afa import AfaCd, AfaCs


def resolve(path: str) -> Any:
    return pkgutil.resolve_name(f"fedsim.{path}")


def names_in_source(cls: type) -> set[str]:
    body = ast.parse(inspect.getsource(cls)).body[0].body  # type: ignore[attr-defined]
    targets = [one for each in body for one in getattr(each, "targets", [getattr(each, "target", each)])]
    return {getattr(each, "name", None) or getattr(each, "id", "") for each in targets}


def is_of_legacy(member: Any) -> bool:
    """Return whether the package ``legacy`` has made a member, and it wraps nothing."""
    member = inspect.unwrap(getattr(member, "__func__", None) or getattr(member, "fget", member))
    return str(getattr(member, "__module__", "")).startswith("fedsim.legacy")


def test_no_member_is_replaced() -> None:
    values = map(resolve, ["Run", *(path for paths in members.PATHS.values() for path in paths)])
    for cls in filter(inspect.isclass, values):
        added = {name for name, each in vars(cls).items() if is_of_legacy(each)}
        owners = [each for each in cls.__mro__ if each.__module__.startswith("fedsim.")]
        assert not added & names_in_source(cls), cls
        # The hook for subclasses calls that of the base classes.
        assert not any(names_in_source(each) & (added - {"__init_subclass__"}) for each in owners[1:]), cls
    assert all(is_of_legacy(vars(resolve(path))[old]) for path in MEMBERS for old in MEMBERS[path])


def test_no_argument_of_today_is_taken_for_an_old_one() -> None:
    for path, renamed in ARGUMENTS.items():
        assert not renamed.keys() & inspect.signature(resolve(path)).parameters.keys(), path
    for path, (position, _) in POSITIONS.items():
        for each in list(inspect.signature(resolve(path)).parameters.values())[position:][:1]:
            is_number = isinstance(each.default, Real) or {"int", "float"} & set(str(each.annotation).split())
            assert each.kind is each.KEYWORD_ONLY or not is_number, path


def test_an_inherited_constructor_is_that_of_a_mixin() -> None:
    class Counting(AfaCd):
        def __init__(self, count: int = 0, **more: Any) -> None:
            super().__init__(**more)
            self.count = count

    class Both(AfaCs, Counting):
        pass

    assert Both(count=3).count == 3


def test_a_rule_keeps_the_new_of_a_mixin() -> None:
    class Marked:
        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            made = super().__new__(cls)
            vars(made)["given"] = kwargs
            return made

    @dataclass(frozen=fedsim.LocalSGD.__dataclass_params__.frozen)  # type: ignore[attr-defined]
    class Rule(fedsim.LocalSGD, Marked):
        pass

    assert vars(Rule(lr=0.5))["given"] == {"lr": 0.5}
