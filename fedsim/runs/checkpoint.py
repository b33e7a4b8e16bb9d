"""Writes the state of a run to checkpoint files, from which a stopped run can continue.

:class:`CheckpointSchedule` sets how often a run is saved, and :class:`CheckpointFolder` writes and reads the files.

Files from untrusted sources are safe to load, because loading never runs code from a file. A file consists of the
SHA-256 of its content, and of the content in the format of :func:`torch.save`. ``torch.load(weights_only=True)``
accepts only tensors and plain containers. Therefore :class:`_Packer` converts all other values to *tagged dicts*, such
as ``{KIND: "range", "limits": (0, 5, 1)}``, and :class:`_Restorer` converts tagged dicts to the original values. An
object is created without calling its class, and only if its class is allowed.

The content is ``{"format": 2, "state": packed state}``; in format 1 it is the packed state itself.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import io
import logging
import math
import os
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedsim.core.checks import (
    FedsimError,
    attributes_of,
    check_bool,
    check_optional_int,
    check_optional_number,
    error_text,
    modules_of,
    slots_of,
)
from fedsim.core.files import open_plain, sync, write
from fedsim.runs.migrations import FORMAT, FormatError, format_of
from fedsim.runs.stored_names import find_stored, is_fedsim, stored_module, stored_name

logger = logging.getLogger("fedsim")

CHECKPOINTS_ON_DISK = 2
"""Number of checkpoints that are kept. The older one is used if the newest cannot be read."""

RESERVE = "reserve"
"""File of random bytes, which is deleted when the disk is full, to make room for a last checkpoint."""

STATE_MODULES = re.compile(
    r"fedsim\.(aggregation|client|communication|core\.(checks|randomness|vectors)|federation|local_rules|optimizers"
    r"|simulation|strategies|strategy|topology|training)(\.|$)"
)
"""Modules and packages of fedsim whose objects every checkpoint may contain, as they are in the stored names of the
classes. A crafted checkpoint cannot misuse the methods of these objects, because they neither start processes nor open
files."""

MAPPINGS = {each.__name__: each for each in (dict, OrderedDict, Counter, defaultdict)}
"""Mappings that a checkpoint may contain, by class name."""

FACTORIES = {each.__name__: each for each in (list, dict, set, int, float, str, tuple, bool)}
"""Default factories that a ``defaultdict`` may have, by name."""

KIND = "\0kind"
"""Key of a tagged dict whose value says what the dict represents, such as ``range``. A dict of the state cannot be
mistaken for a tagged dict, even if it has this key: :class:`_Packer` writes its keys as a list."""


class CheckpointError(FedsimError):
    """A state cannot be saved, or a file is not a checkpoint of this run.

    The message is the end of a sentence about the state or the file, such as "contains a generator".
    """


class NextCheckpoint(NamedTuple):
    """The next checkpoint is saved as soon as one of these values is reached."""

    seconds: float
    """Real time on the clock :func:`time.monotonic`; inf for no limit."""
    events: float
    """Number of events that the run has handled; inf for no limit."""


class CheckpointSchedule:
    """The settings of the group ``checkpoint``: how often a run is saved, and whether its personal models are written.

    A run that is interrupted is always saved.

    Args:
        seconds: real seconds between checkpoints; None for no limit.
        events: handled events (arrived updates, lost tasks, timers, ...) between checkpoints; None for no limit.
        own_models: whether to write the personal model of each client to the folder ``own_models`` at the end.
    """

    def __init__(self, seconds: float | None = 60.0, events: int | None = None, own_models: bool = False) -> None:
        self.seconds = check_optional_number("seconds", seconds, above=0)
        self.events = check_optional_int("events", events, minimum=1)
        self.own_models = check_bool("own_models", own_models)

    def after(self, seconds: float, events: int) -> NextCheckpoint:
        """Return when to save the next checkpoint, given the time and the number of events at the last checkpoint."""
        return NextCheckpoint(
            math.inf if self.seconds is None else seconds + self.seconds,
            math.inf if self.events is None else events + self.events,
        )


class CheckpointFolder:
    """The checkpoint files of one run.

    Args:
        path: folder of the files, which is created by the first call of :meth:`write`.
        shared: objects by name to which the state may refer. Checkpoints contain only their names.
        components: objects such as the strategy. The state may contain objects of all classes that are defined in the
            modules of the components.
    """

    def __init__(self, path: Path, shared: Mapping[str, Any], components: Iterable[Any]) -> None:
        self.path, self.shared = path, dict(shared)
        components = list(components)
        self._modules = modules_of(components)
        # Classes that were defined beside a component stay allowed when their module is split.
        stored = {stored_module(cls) for each in components for cls in type(each).__mro__}
        self._modules |= set(filter(is_fedsim, stored))
        self._classes: dict[str, type] = {}
        """Classes that :meth:`find_class` has found, by name."""

    def serialize(self, state: Any) -> memoryview:
        """Return the content of a checkpoint file for ``state``, without the SHA-256.

        Raises:
            CheckpointError: if the state contains a value that could not be restored.
        """
        packer, file = _Packer(self.shared, self.find_class), io.BytesIO()
        try:
            torch.save({"format": FORMAT, "state": packer.pack(state)}, file)
            packer.check_memory()
        except CheckpointError:
            raise
        except Exception as error:  # from attributes of user objects, or from torch
            raise CheckpointError(f"cannot be saved: {error_text(error)}") from None
        return file.getbuffer()

    def write(self, state: Any) -> None:
        """Save ``state`` to a new file, and delete old files; errors are those of :meth:`serialize`."""
        content = self.serialize(state)
        self.path.mkdir(exist_ok=True)
        number = max(map(_number, self._files()), default=0) + 1
        path = self.path / f"checkpoint-{number:06d}"
        write(path, [hashlib.sha256(content).digest(), content], wait=True)
        sync(self.path)
        for old in self._files()[:-CHECKPOINTS_ON_DISK]:
            old.unlink()

    def newest(self) -> Any:
        """Return the state in the newest file that can be read; None if there are no files.

        Raises:
            CheckpointError: if there are files but none can be read.
            FormatError: if a newer release has written the file.
        """
        problem: CheckpointError | None = None
        for path in reversed(self._files()):
            try:
                return self._read(path)
            except CheckpointError as error:
                logger.warning("%s: %s", path, error)
                problem = CheckpointError(f"{path}: {error}")
        if problem is not None:
            raise problem
        return None

    def reserve(self, size: int) -> None:
        """Reserve ``size`` bytes on the disk for the last rows and the last checkpoint, if there is enough space."""
        with contextlib.suppress(OSError):
            write(self.path / RESERVE, [os.urandom(size)])  # random, because some file systems use no space for zeros

    def make_room(self) -> bool:
        """Delete the reserve, or if there is none, the older of two checkpoints. Return whether a file was deleted."""
        for path in (self.path / RESERVE, *self._files()[:-1]):
            if path.exists():
                path.unlink()
                return True
        return False

    def find_class(self, name: str) -> type:
        """Return the class with a stored name such as ``module:class``, without importing the module.

        Raises:
            CheckpointError: if a checkpoint of this run may not contain objects of the class.
        """
        if name not in self._classes:
            value = find_stored(*name.partition(":")[::2])
            # The class decides, not the name: a module may import any class, and re-export one that has moved.
            module = stored_module(value) if isinstance(value, type) else ""
            # A crafted file could misuse `__del__`, the only method that runs without being called.
            if not (module in self._modules or STATE_MODULES.match(module)) or hasattr(value, "__del__"):
                raise CheckpointError(f"contains a {name.replace(':', '.')}, which a checkpoint cannot contain")
            self._classes[name] = value
        return self._classes[name]

    def _files(self) -> list[Path]:
        """Return the paths of all checkpoints, the oldest first."""
        files = [path for path in self.path.glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d{6,}", path.name)]
        return sorted(files, key=_number)

    def _read(self, path: Path) -> Any:
        try:
            with open_plain(path) as file:
                digest, content = file.read(32), file.read()
            if hashlib.sha256(content).digest() != digest:  # torch.load would accept a file with changed numbers
                raise CheckpointError("is damaged")
            packed = torch.load(io.BytesIO(content), weights_only=True)
            if isinstance(packed, dict) and KIND not in packed:
                format_of(packed, path)
                packed = packed["state"]
            return _Restorer(self.shared, self.find_class).restore(packed)
        except (CheckpointError, FormatError):
            raise
        except Exception as error:  # a crafted file can cause any error
            raise CheckpointError(f"cannot be read: {type(error).__name__}: {error_text(error)}") from None


def _number(path: Path) -> int:
    """Return the number in the name of a checkpoint file."""
    return int(path.name.rpartition("-")[2])


def _class_name(cls: type) -> str:
    """Return the name of a class for :meth:`CheckpointFolder.find_class`."""
    return stored_name(cls, ":")


class _Packer:
    """Converts a state to tensors, plain containers and tagged dicts.

    If the state refers to an object several times, the object is packed once, so that there is one object after the
    state is restored.

    Args:
        shared: objects by name to which the state may refer. Only their names are packed.
        find_class: returns the class with a stored name, or raises :class:`CheckpointError` if it is not allowed.
    """

    def __init__(self, shared: Mapping[str, Any], find_class: Callable[[str], type]) -> None:
        self._find_class = find_class
        self._shared_names = {id(each): name for name, each in shared.items()}
        self._packed: dict[int, tuple[Any, Any]] = {}
        """Values and their packed forms, by the ``id()`` of the value. While a value is stored here, no other object
        can get its id."""
        self._storages: dict[int, Tensor] = {}
        """The first packed tensor of each storage, by the memory address of the storage."""

    def pack(self, value: Any) -> Any:
        """Convert a value to tensors, plain containers and tagged dicts."""
        cls = type(value)
        if value is None or cls in (bool, int, float, complex, str, bytes, torch.dtype, torch.Size):
            return value
        if cls is tuple:
            return tuple([self.pack(each) for each in value])
        if id(value) in self._packed:
            return self._packed[id(value)][1]
        if id(value) in self._shared_names:
            return {KIND: "shared", "name": self._shared_names[id(value)]}
        packed: Any
        if isinstance(value, Tensor):
            packed = self._tensor(value)
        elif isinstance(value, np.ndarray):
            packed = self._array(value)
        elif isinstance(value, np.generic) and value.dtype.char in "?bBhHiIlLqQefdFD":
            packed = {KIND: "scalar", "dtype": value.dtype.str, "value": value.item()}
        else:
            packed = [] if cls is list else {}
            self._packed[id(value)] = value, packed  # before its items are packed, because they may refer to the value
            if cls is list:
                packed.extend([self.pack(each) for each in value])
            else:
                packed.update(self._tagged(value, cls))
        self._packed[id(value)] = value, packed
        return packed

    def _tagged(self, value: Any, cls: type) -> dict[str, Any]:
        """Return the tagged dict of a container or an object of the class ``cls``."""
        if cls in MAPPINGS.values():
            factory = getattr(value, "default_factory", None)
            if factory is not None and factory not in FACTORIES.values():
                raise CheckpointError(f"contains a defaultdict of {factory}; use one of {', '.join(FACTORIES)}")
            tagged = {KIND: cls.__name__, "keys": self.pack(list(value)), "values": self.pack(list(value.values()))}
            return tagged if factory is None else {**tagged, "factory": factory.__name__}
        if cls in (set, frozenset):
            return {KIND: cls.__name__, "items": self.pack(list(value))}
        if cls is deque:
            return {KIND: "deque", "items": self.pack(list(value)), "maxlen": value.maxlen}
        if cls is range:
            return {KIND: "range", "limits": (value.start, value.stop, value.step)}
        if hasattr(value, "__qualname__"):  # a class or a function
            raise CheckpointError(
                f"contains {value.__module__}.{value.__qualname__}, which a checkpoint cannot contain"
            )
        name = _class_name(cls)
        if self._find_class(name) is not cls:
            raise CheckpointError(f"contains a {name} of a class that was defined again since")
        if isinstance(value, enum.Enum):
            return {KIND: "member", "class": name, "name": value.name}
        if isinstance(value, tuple):  # a named tuple
            return {KIND: "tuple", "class": name, "items": self.pack(list(value))}
        if isinstance(value, (list, dict, set, frozenset, deque, int, float, str, bytes)):  # of a subclass
            raise CheckpointError(f"contains a {name}; use plain containers and values")
        state = {attribute: self.pack(each) for attribute, each in attributes_of(value).items()}
        args = {"args": self.pack(value.args)} if isinstance(value, BaseException) else {}
        return {KIND: "object", "class": name, "state": state, **args}

    def _tensor(self, tensor: Tensor) -> Tensor:
        """Return an equal tensor that uses the same storage as all other packed tensors on the same memory.

        A NumPy array and a tensor that share memory have different storages. Without this method, both storages would
        be saved, and the restored array and tensor would be separate.
        """
        if type(tensor) is not Tensor or tensor.device.type != "cpu" or tensor.grad_fn is not None:
            raise CheckpointError(
                f"contains a {type(tensor).__name__} on {tensor.device}; use detached tensors on the CPU"
            )
        if tensor.layout is not torch.strided or not tensor.untyped_storage().nbytes():  # it shares no memory
            return tensor
        address = tensor.untyped_storage().data_ptr()
        first = self._storages.setdefault(address, tensor)
        if first is tensor or tensor.requires_grad or first.dtype != tensor.dtype:
            return tensor  # a view of `first` would have no gradient, or another dtype
        return first.detach().as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    def _array(self, array: Any) -> dict[str, Any]:
        """Return the tagged dict of a NumPy array, which contains a tensor on the same memory."""
        if type(array) is not np.ndarray or array.dtype.kind not in "biufc":
            raise CheckpointError(f"contains a {type(array).__name__} of {array.dtype}; use arrays of numbers")
        # Tensors cannot have negative strides, so axes with negative strides are flipped, and flipped back at the end.
        flipped_axes = tuple(axis for axis, stride in enumerate(array.strides) if stride < 0)
        flipped = np.flip(array, flipped_axes)
        # The array may be a view of another array, which owns the memory. Convert the owner, and make the same view.
        owner = flipped
        while isinstance(owner.base, np.ndarray):
            owner = owner.base
        if owner.dtype != array.dtype or not owner.flags.writeable:  # it cannot be converted without a copy
            flipped = owner = flipped.copy(order="K")
        # The memory of an array from Tensor.numpy() belongs to this tensor.
        owner_tensor = owner.base if isinstance(owner.base, Tensor) else self._tensor(torch.from_numpy(owner))
        strides = [stride // array.itemsize for stride in flipped.strides]  # those of NumPy are in bytes
        offset = (flipped.ctypes.data - owner.ctypes.data) // array.itemsize
        view = owner_tensor.detach().as_strided(flipped.shape, strides, owner_tensor.storage_offset() + offset)
        return {KIND: "array", "tensor": self._tensor(view), "flipped": flipped_axes}

    def check_memory(self) -> None:
        """Reject tensors and arrays that overlap in memory but would be restored as separate copies.

        Raises:
            CheckpointError: if two storages overlap.
        """
        spans = sorted((start, start + each.untyped_storage().nbytes()) for start, each in self._storages.items())
        if any(start < end for (_, end), (start, _) in pairwise(spans)):
            raise CheckpointError("contains arrays that overlap in memory without being views of one of them")


class _Restorer:
    """Converts the result of :class:`_Packer` to the original state."""

    def __init__(self, shared: Mapping[str, Any], find_class: Callable[[str], type]) -> None:
        self._shared, self._find_class = shared, find_class
        self._restored: dict[int, Any] = {}
        """Restored values, by the ``id()`` of their packed form."""

    def restore(self, packed: Any) -> Any:
        """Return the value for which :meth:`_Packer.pack` returned ``packed``."""
        cls = type(packed)
        if cls is tuple:
            return tuple([self.restore(each) for each in packed])
        if cls is not list and cls is not dict:
            return packed
        if id(packed) not in self._restored:
            if cls is list:
                items = self._restored[id(packed)] = []
                items.extend([self.restore(each) for each in packed])
            else:
                self._restored[id(packed)] = self._untagged(packed, packed[KIND])
        return self._restored[id(packed)]

    def _untagged(self, packed: dict[str, Any], kind: str) -> Any:
        """Return the value that a tagged dict represents."""
        value: Any
        if kind == "shared":
            return self._shared[packed["name"]]
        if kind == "array":
            return np.flip(packed["tensor"].numpy(), packed["flipped"])
        if kind == "scalar":
            return np.dtype(packed["dtype"]).type(packed["value"])
        if kind == "range":
            return range(*packed["limits"])
        if kind == "frozenset":
            return frozenset(self.restore(packed["items"]))
        if kind in MAPPINGS:
            value = defaultdict(FACTORIES[packed["factory"]]) if "factory" in packed else MAPPINGS[kind]()
            self._restored[id(packed)] = value  # before its items are restored, because they may refer to the mapping
            for key, item in zip(self.restore(packed["keys"]), self.restore(packed["values"]), strict=True):
                value[key] = item
            return value
        if kind in ("set", "deque"):
            value = self._restored[id(packed)] = set() if kind == "set" else deque(maxlen=packed["maxlen"])
            items = self.restore(packed["items"])
            value.update(items) if kind == "set" else value.extend(items)
            return value
        cls: Any = self._find_class(packed["class"])
        if kind == "member" and issubclass(cls, enum.Enum):
            return cls.__members__[packed["name"]]
        if kind == "tuple" and issubclass(cls, tuple):
            items = self.restore(packed["items"])
            added = getattr(cls, "_fields", ())[len(items) :]  # fields that the class has gained since
            return tuple.__new__(cls, [*items, *(cls._field_defaults[name] for name in added)])
        if kind != "object":
            raise CheckpointError(f"contains {packed['class']} as a {kind}")
        # __init__ and __setattr__ of the class are not called, because a crafted file could misuse them.
        value = BaseException.__new__(cls, *self.restore(packed["args"])) if "args" in packed else object.__new__(cls)
        self._restored[id(packed)] = value
        for name, attribute in packed["state"].items():
            if name in slots_of(cls):
                object.__setattr__(value, name, self.restore(attribute))
            else:
                value.__dict__[name] = self.restore(attribute)
        return value
