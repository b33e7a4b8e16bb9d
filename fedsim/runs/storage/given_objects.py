"""Lets checkpoints refer to the objects of a program: its model, and its strategy's arguments, such as ``args``.

The program makes these objects again when it resumes the run, and its model or its own code may share them. So a
checkpoint has only their names and what the run has changed in them, and a resume makes the same changes.

The list of these changes is closed. Any other one that is seen raises a ``CheckpointError``: inserting into a list,
adding a hook, editing an OmegaConf configuration, or drawing from an iterator. The run then continues with copies of
plain data, and otherwise starts again. Attributes of a local rule that begin with ``_`` are not restored,
and neither are the weights of the model, which the run sets from its vectors.

========= ===========================================================================
kind      change
========= ===========================================================================
entries   an attribute, a key or a variable of a closure is set or deleted
rows      a list or a deque is appended to, and is otherwise unchanged
items     items of a list that has not grown, or of a deque with ``maxlen``, change
members   a set gains or loses members
values    an array or a tensor is written in place
data      a tensor's ``data`` is assigned, on the same device
gradient  a tensor's ``grad`` or ``requires_grad`` changes
========= ===========================================================================
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import operator
import pickle
import random
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import PurePath
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.client import LocalSGD
from fedsim.core.checks import is_omegaconf
from fedsim.core.errors import warn_once
from fedsim.core.settings.descriptions import SCALARS, array_items, dotted_name
from fedsim.core.settings.evidence import variables_of
from fedsim.core.user_code.introspection import attributes_of, is_output, is_user_code
from fedsim.core.user_code.walking import Walk, each_once
from fedsim.runs.storage.given_lists import has_rows, note_rows, restore_rows, runs_of_rows
from fedsim.runs.storage.given_model import GivenModel, layer_entries
from fedsim.runs.storage.serialization import CheckpointError

MOST = 100_000
"""The number of values that the objects may have in all. With more, checkpoints must contain copies."""

_CONSTANT = (PurePath, torch.device, torch.dtype, inspect.Signature)

_DRAWN_FROM = (Iterator, random.Random, np.random.Generator, np.random.RandomState, torch.Generator)

_NEW = object()
"""In place of the first value of an entry that the run has added before a resume."""

Change = tuple[str, str, Any]
"""The name of an object, the kind of its change, and the new content."""

_Reader = Callable[[Any], dict[Any, Any] | None]
_Filter = Callable[[nn.Module, str], bool]


class GivenObjects:
    """The objects in and below ``roots``, as they are before the run starts.

    Args:
        roots: objects by name.
        shared: objects that checkpoints name in any case. Those among ``roots`` are the local rules.
        model: the modules of the run.
        run: a text that tells the run from others of the program.
    """

    def __init__(self, roots: Mapping[str, Any], shared: Iterable[Any], model: GivenModel, run: str = "") -> None:
        self.named: dict[str, Any] = {}
        self._run = run
        self._before: dict[str, Any] = {}
        """A copy of each object's entries or members; for any other object, a hash of its state."""
        self._rows: dict[str, list[int]] = {}
        """For a list, the positions of the run's rows before those of another run."""
        self._readers: dict[str, _Reader] = {}
        skipped = {id(each): each for each in shared}
        rules = [each for each in roots.values() if id(each) in skipped]
        others = [skipped[key] for key in skipped.keys() - map(id, rules)]
        self.is_whole = self._note(roots, others, entries_of)
        """Whether the objects have at most ``MOST`` values."""
        if not self.is_whole:
            self.named = self._below(rules)
        self._note(model.modules, [*skipped.values(), *self.named.values(), *model.weights], _entries_in_model)
        self.of_model = self._below(list(model.modules.values()))
        self.originals = self._below(rules) | self.of_model
        """The local rules, the model, and the objects in them. Copies cannot replace these."""
        self._fixed = {name: _fixed(each) for name, each in self.named.items()}
        tensors = {name: each for name, each in self.named.items() if _has_memory(each)}
        self._data: dict[str, Tensor] = {name: each.detach() for name, each in tensors.items()}
        self._gradients: dict[str, Any] = {name: _gradient(each) for name, each in tensors.items()}
        self.note_rows()

    def _note(self, roots: Mapping[str, Any], skipped: list[Any], read: _Reader) -> bool:
        """Note the objects in and below ``roots``, the nearest first; return whether all were reached."""
        walk = Walk(roots.items(), nearest_first=True, skipped=skipped)
        for count, (name, value) in enumerate(walk):
            if count == MOST:
                return False
            if isinstance(value, SCALARS) or walk.has_entered(value):
                continue
            self.named[name], self._readers[name], entries = value, read, read(value)
            self._before[name] = _state(value) if entries is None else entries
            parts = [(f"{name}.__class__", type(value))]
            for index, (key, each) in enumerate((entries or {}).items()):
                if read is entries_of or not isinstance(each, SCALARS):  # a model's vocabulary must not hide a layer
                    parts.append((entry_name(name, key, index), each))
            walk.enter(value, parts)
        return True

    def _below(self, roots: list[Any]) -> dict[str, Any]:
        """Return the noted objects in and below some of the roots."""
        names = {id(each): name for name, each in self.named.items()}

        def noted_parts(value: Any) -> list[Any]:
            before = self._before[names[id(value)]]
            parts = [type(value)]
            if isinstance(before, dict):
                parts += before.values()
            return [each for each in parts if id(each) in names]

        noted_roots = [each for each in roots if id(each) in names]
        return {names[id(each)]: each for each in each_once(noted_roots, noted_parts)}

    def changes(self, names: Collection[str], is_left_out: _Filter) -> list[Change]:
        """Return the changes of some objects, or raise a :class:`CheckpointError` if one cannot be repeated.

        ``is_left_out`` gets a layer of the model and the name of an attribute that has changed.
        """
        return [(name, *each) for name in self.named if name in names for each in self._changes_of(name, is_left_out)]

    def _changes_of(self, name: str, is_left_out: _Filter) -> Iterator[tuple[str, Any]]:
        value, before = self.named[name], self._before[name]
        if name in self._fixed and _fixed(value) != self._fixed[name]:
            raise self.unsaved(name)
        now = self._readers.get(name, entries_of)(value)
        if now is not None and name in self.of_model and isinstance(value, nn.Module):
            changed, removed = _changed_and_removed(before, now)
            changed = {key: each for key, each in changed.items() if not is_left_out(value, key)}
            if changed or removed:  # the order of a layer's attributes has no effect
                yield "entries", (changed, removed, [key for key in changed if before.get(key, _NEW) is _NEW])
        elif now is not None and isinstance(value, (list, deque)):
            yield from self._list_changes(name, now)
        elif now is not None:
            yield from _entry_changes(before, now)
        elif isinstance(value, set):
            if value != before:
                yield "members", (value - before, before - value)
        elif name in self._gradients:
            yield from self._tensor_changes(name)
        elif before is None or _state(value) != before:
            if not isinstance(value, np.ndarray):
                raise self.unsaved(name)
            yield "values", value.copy()

    def _list_changes(self, name: str, now: dict[int, Any]) -> Iterator[tuple[str, Any]]:
        """Yield the ``rows`` or the ``items`` of a list or a deque, given its present items by position."""
        before, earlier_rows = self._before[name], self._rows.get(name, [])
        changed, removed = _changed_and_removed(before, now)
        is_window = getattr(self.named[name], "maxlen", None) is not None
        keeps_old_items = not (is_window or removed or changed.keys() & before.keys())
        if keeps_old_items:
            if rows := {at: now[at] for at in earlier_rows} | changed:
                yield "rows", rows
        elif earlier_rows or (len(now) > len(before) and not is_window):
            raise self.unsaved(name)
        elif changed or removed:
            yield "items", (changed, removed)

    def _tensor_changes(self, name: str) -> Iterator[tuple[str, Any]]:
        tensor, before = self.named[name], self._before[name]
        if name not in self._data or _memory(tensor) != _memory(self._data[name]):
            yield "data", tensor.detach().cpu()  # no copy, because the state may have views of it
        elif before is None or _state(tensor) != before:
            yield "values", tensor.detach().cpu().clone()
        if _gradient(tensor) != self._gradients[name]:
            yield "gradient", (tensor.requires_grad, None if tensor.grad is None else tensor.grad.detach().cpu())

    def unsaved(self, name: str) -> CheckpointError:
        """Return the error for an object with a change that cannot be repeated."""
        return CheckpointError(f"contains a {dotted_name(self.named[name])} in {name}, whose changes cannot be saved")

    def note_rows(self) -> None:
        """Note the rows that the run has appended, for a resume in this process."""
        given = set(map(id, self.named.values()))
        for name, value in self.named.items():
            if isinstance(value, (list, deque)):
                runs_of_rows(value)  # drops the notes of a freed list, before new rows can match them
                note_rows(value, [(at, self._run) for at in range(len(self._before[name]), len(value))])
            elif isinstance(value, dict):
                for made in (each for key, each in value.items() if self._before[name].get(key, _NEW) is _NEW):
                    if isinstance(made, list) and id(made) not in given:
                        note_rows(made, [(at, self._run) for at in range(len(made))])

    def apply(self, changes: Iterable[Change]) -> None:
        """Make the changes of a checkpoint. They stay changes, also if a notebook's objects have them already."""
        changes = list(changes)
        for name in self.named.keys() - {name for name, _, _ in changes}:
            if isinstance(items := self.named[name], (list, deque)) and self._run in runs_of_rows(items).values():
                self._restore_rows(name, {})  # the run had appended its first row after the checkpoint
        for name, kind, change in changes:
            owner, _, key = name.rpartition(".")
            results: Any = self.named.get(owner)
            if isinstance(results, dict if kind == "rows" else defaultdict) and key not in results:
                # An earlier run of the program had made it.
                value = results[key] if isinstance(results, defaultdict) else results.setdefault(key, [])
                self.named[name], self._before[name] = value, set() if kind == "members" else {}
                self._before[owner][key] = value
            if name in self.named:
                self._apply(name, kind, change)
            else:
                warn_once(f"{name}: does not exist as at the run's start, so the run's changes to it are not restored")

    def _apply(self, name: str, kind: str, change: Any) -> None:
        value, before = self.named[name], self._before[name]
        if kind == "values":
            (value.data if isinstance(value, Tensor) else value)[...], self._before[name] = change, None
        elif kind == "data":
            value.data = change.to(value.device)
            self._data.pop(name, None)
        elif kind == "gradient":
            value.requires_grad_(change[0]).grad = None if change[1] is None else change[1].to(value.device)
            self._gradients[name] = None
        elif kind == "members":
            value.difference_update(change[1])
            value.update(change[0])
            self._before[name] = before - change[0] | change[1]
        elif kind == "rows":
            self._restore_rows(name, change)
        elif kind == "items":
            items, removed = dict(enumerate(value)) | change[0], set(change[1])
            value.clear()
            value.extend(each for at, each in items.items() if at not in removed)
            before.update(dict.fromkeys([*change[0], *removed], ...))
        elif isinstance(value, CellType):
            value.cell_contents, before["value"] = change[0]["value"], ...
        else:
            put, remove = _writers(value)
            for key in (self._readers.get(name, entries_of)(value) or {}).keys() & set(change[1]):
                remove(value, key)
            before.update(dict.fromkeys([*change[0], *change[1]], ...) | dict.fromkeys(change[2], _NEW))
            for key, each in change[0].items():
                put(value, key, each)
                if key in change[2] and self._keeps_others(entry_name(name, key, 0), each):
                    before[key] = each

    def _keeps_others(self, name: str, made: Any) -> bool:
        """Give a list that the run has made the rows that other runs have appended; return whether there are any."""
        present = self.named.get(name)
        if not (isinstance(present, list) and isinstance(made, list)) or any(made is e for e in self.named.values()):
            return False
        runs, rows = runs_of_rows(present), dict(enumerate(made))
        is_longer = len(present) > len(made) > 0 and has_rows(present, rows)
        if not (is_longer or set(runs.values()) - {self._run}):
            return False
        made[:], self.named[name] = present, made
        note_rows(made, runs.items())
        self._restore_rows(name, rows)
        return True

    def _restore_rows(self, name: str, rows: dict[int, Any]) -> None:
        positions, before = restore_rows(self.named[name], rows, self._run), dict(enumerate(self.named[name]))
        while positions and positions[-1] == len(before) - 1:
            del before[positions.pop()]
        self._rows[name], self._before[name] = positions, before


def _entry_changes(before: dict[Any, Any], now: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the ``entries`` of an object: those to set, the keys to remove, and the keys that the run has added."""
    changed, removed = _changed_and_removed(before, now)
    if list(now) != [key for key in before | now if key in now]:  # the order has changed
        yield "entries", (now, list(before), [])
    elif changed or removed:
        yield "entries", (changed, removed, [key for key in changed if before.get(key, _NEW) is _NEW])


def _changed_and_removed(before: dict[Any, Any], now: dict[Any, Any]) -> tuple[dict[Any, Any], list[Any]]:
    """Return the entries that are new or refer to another object, and the keys that are gone."""
    changed = {key: each for key, each in now.items() if key not in before or before[key] is not each}
    return changed, [key for key in before if key not in now]


def entry_name(owner: str, key: Any, index: int) -> str:
    """Return the name of an entry, given its key and its position. It is the same in each process."""
    if isinstance(key, str):
        return f"{owner}.{key}"
    return f"{owner}[{key if isinstance(key, SCALARS) else index}]"


def _writers(value: Any) -> tuple[Any, Any]:
    """Return the functions that set and that remove an entry. They pass by a class's own checks of attributes."""
    if isinstance(value, dict):
        return operator.setitem, operator.delitem
    if isinstance(value, nn.Module):  # an entry may be a buffer
        return nn.Module.__setattr__, nn.Module.__delattr__
    return (setattr, delattr) if isinstance(value, (type, ModuleType)) else (object.__setattr__, object.__delattr__)


def entries_of(value: Any) -> dict[Any, Any] | None:
    """Return all that an object refers to; None if it also has a state of another kind."""
    if isinstance(value, _CONSTANT) or is_output(value):
        return {}
    if isinstance(value, (type, ModuleType)):
        return variables_of(value)
    if isinstance(value, LocalSGD):  # each start prepares its private attributes again
        return {name: each for name, each in vars(value).items() if not name.startswith("_")}
    if isinstance(value, weakref.ref):
        return {"target": value()}
    if isinstance(value, (dict, list, tuple, deque)):
        return dict(value.items() if isinstance(value, dict) else enumerate(value))
    if isinstance(value, FunctionType):
        cells = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        return cells | {"__defaults__": value.__defaults__}
    if isinstance(value, CellType):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            return {"value": value.cell_contents}
        return {}
    if isinstance(value, (MethodType, BuiltinFunctionType)):
        return {"self": value.__self__}
    if isinstance(value, functools.partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    is_in_c = any(isinstance(vars(each).get("__new__"), BuiltinFunctionType) for each in type(value).__mro__[:-1])
    has_attributes = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    has_caches = is_omegaconf(value) or hasattr(type(value), "__array__")  # such as a data frame
    is_plain = type(value) is SimpleNamespace or (has_attributes and not is_in_c and not has_caches)
    return attributes_of(value) if is_plain else None


def _entries_in_model(value: Any) -> dict[Any, Any] | None:
    """Return :func:`entries_of` a part of a model. The insides of libraries, such as locks and caches, do not count."""
    if isinstance(value, nn.Module):
        return layer_entries(value)
    if isinstance(value, FunctionType) and not is_user_code(value.__code__.co_filename):
        return {}
    entries = entries_of(value)
    if entries is None and not (isinstance(value, (Tensor, np.ndarray, set, *_DRAWN_FROM)) or is_omegaconf(value)):
        return {}
    return entries


def _fixed(value: Any) -> list[Any]:
    """Return the properties of an object that no change on the list affects."""
    found: list[Any] = [type(value)]
    if isinstance(value, np.ndarray):
        found += [value.shape, value.dtype]
    if isinstance(value, nn.Module):
        found += [*value._forward_pre_hooks, *value._forward_hooks, *value._backward_pre_hooks, *value._backward_hooks]
    if isinstance(value, Tensor):
        found += [value.device, value.is_leaf, *(value._backward_hooks or ())]
        found += value._post_accumulate_grad_hooks or ()
    if isinstance(value, (Tensor, FunctionType, dict, list, set, deque)):  # their attributes are no entries
        attributes = getattr(value, "__dict__", {})
        names = sorted(attributes.keys() - (value.keys() if isinstance(value, dict) else ()))  # as in an EasyDict
        found += [(name, repr(each) if isinstance(each := attributes[name], SCALARS) else id(each)) for name in names]
    return found


def _has_memory(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided and not torch.nn.parameter.is_lazy(value)


def _memory(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def _gradient(tensor: Tensor) -> tuple[bool, Any]:
    return tensor.requires_grad, _state(tensor.grad if tensor.is_leaf else None)


def _state(value: Any) -> Any:
    """Return the members of a set, or a hash of an object's state; None if it cannot be read."""
    if isinstance(value, set):
        return set(value)
    with contextlib.suppress(Exception):  # a user's object may raise anything
        value = repr(value) if is_omegaconf(value) else value  # it caches what it resolves
        if isinstance(value, Tensor) and value.layout is not torch.strided:  # a dense graph may not fit into memory
            sparse = value.detach().to_sparse().coalesce()
            return _state(sparse.indices()) + _state(sparse.values())
        content = array_items(value) if isinstance(value, (Tensor, np.ndarray)) else value
        return hashlib.sha256(pickle.dumps(content)).digest()
    return None
