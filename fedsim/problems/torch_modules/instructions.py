"""Tells from the compiled instructions of a function what it reads, and what it may change on any of its branches.

The text of a function is not used, because a notebook may lack it or may have edited it since.
"""

from __future__ import annotations

import builtins
import dis
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import takewhile
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import torch

CONSTRUCTS = {
    "STORE_ATTR": "assigns an attribute", "STORE_GLOBAL": "assigns a global variable",
    "STORE_DEREF": "assigns an outer variable", "STORE_SUBSCR": "assigns an item", "IMPORT_NAME": "imports a module",
    "BEFORE_WITH": "has a with statement", "PUSH_EXC_INFO": "has a try statement",
    "MAKE_FUNCTION": "has a comprehension or an inner function",
}  # fmt: skip
"""Descriptions of common instructions, for messages."""

_ATTRIBUTES = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")

_ITEMS = ("STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR")

_CONTAINER_METHODS = frozenset(
    "append extend insert remove pop popitem clear update setdefault sort reverse move_to_end".split()  # noqa: SIM905
)

_WRITING_ARGUMENTS = frozenset(("out", "inplace", "max_norm"))


@dataclass
class Uses:
    """What a function and its inner functions do.

    Attributes:
        lasting: describes an instruction whose effect outlasts the call whatever its operands are; empty if none does.
        variables: for each use of a global or outer variable: its name, and those of the attributes that follow it.
        attributes: names of the attributes that are read, of any object.
        pairs: names of two attributes that follow each other.
        exposed: variables and attributes that are not only used as the second operand of arithmetic.
        renamed: those that are assigned to a local variable.
        changes_tensors: whether a tensor may be changed by a method, a function or the assignment of an item.
        changes_containers: the same for lists and dicts.
        augments: whether there is an assignment such as ``+=``, which changes both in place.
        assigns_to_self: whether an attribute of ``self`` is assigned.
    """

    lasting: str = ""
    variables: list[tuple[str, ...]] = field(default_factory=list)
    attributes: set[str] = field(default_factory=set)
    pairs: set[tuple[str, str]] = field(default_factory=set)
    exposed: set[str] = field(default_factory=set)
    renamed: set[str] = field(default_factory=set)
    changes_tensors: bool = False
    changes_containers: bool = False
    augments: bool = False
    assigns_to_self: bool = False


@lru_cache(maxsize=1024)
def uses_of(code: CodeType) -> Uses:
    """Return what a function's code does; the result must not be changed."""
    uses = Uses()
    for inner in _with_inner(code):
        instructions = [each for each in dis.get_instructions(inner) if each.opname != "EXTENDED_ARG"]
        for position in range(1, len(instructions) - 1):  # the first and the last one only begin and end the call
            _add(uses, instructions, position, code.co_freevars)
        keywords = (each for each in inner.co_consts if isinstance(each, tuple))
        uses.changes_tensors |= any(map(_WRITING_ARGUMENTS.intersection, keywords))
    return uses


class Variable(NamedTuple):
    """A global or outer variable that a function reads."""

    path: list[str]
    """Its name, after those of the Python modules through which it is reached, as in ``torch.nn.functional.relu``."""
    holder: ModuleType | None
    """The last of these modules; None if the function names the variable itself."""
    value: Any


def variables_of(function: FunctionType, uses: Uses) -> Iterator[Variable]:
    """Yield the ``uses.variables`` of a function with their present values."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    for name, *attributes in uses.variables:
        found = function.__globals__.get(name, getattr(builtins, name, None))
        found = cells[name].cell_contents if name in cells else found
        path, holder = [name], None
        while isinstance(found, ModuleType) and attributes:
            path.append(attributes.pop(0))
            holder, found = found, getattr(found, path[-1], None)
        yield Variable(path, holder, found)


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _with_inner(each)


def _add(uses: Uses, instructions: list[dis.Instruction], position: int, outer: tuple[str, ...]) -> None:
    """Record one instruction of a function that has the ``outer`` variables."""
    previous, this, following = instructions[position - 1 : position + 2]
    kind, name = this.opname, this.argval
    is_outer = kind.endswith("_DEREF") and name in outer
    if kind in _ITEMS:
        uses.changes_tensors = uses.changes_containers = True
    elif kind.startswith(("STORE_", "DELETE_", "IMPORT_")):
        if is_outer or not ("_FAST" in kind or kind.endswith("_DEREF")):
            uses.lasting = uses.lasting or CONSTRUCTS.get(kind, f"has the instruction {kind}")
        # From Python 3.13, one instruction may load two variables.
        target = previous.argval[-1:] if isinstance(previous.argval, tuple) else (previous.argval,)
        uses.assigns_to_self |= kind == "STORE_ATTR" and target == ("self",)
    elif kind == "BINARY_OP":
        uses.augments |= this.argrepr.endswith("=")
    elif kind in _ATTRIBUTES or kind == "LOAD_GLOBAL" or is_outer:
        if kind in _ATTRIBUTES:
            uses.attributes.add(name)
        else:
            chain = takewhile(lambda each: each.opname in _ATTRIBUTES, instructions[position + 1 :])
            uses.variables.append((name, *(each.argval for each in chain)))
        if following.opname in _ATTRIBUTES:
            uses.pairs.add((name, following.argval))
        if following.opname != "BINARY_OP":
            uses.exposed.add(name)
        if following.opname.startswith(("STORE_FAST", "STORE_DEREF")):
            uses.renamed.add(name)
        uses.changes_containers |= name in _CONTAINER_METHODS
        uses.changes_tensors |= _works_in_place(name)


def _works_in_place(name: str) -> bool:
    """Return whether a function or method of torch with this name may change an argument."""
    holders = (torch.Tensor, torch.nn.functional, torch._C._VariableFunctions)
    return name in ("batch_norm", "instance_norm") or (name.endswith("_") and any(hasattr(x, name) for x in holders))
