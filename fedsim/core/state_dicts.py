"""Converts a module's ``state_dict`` to what a safetensors file holds, and back.

Dense tensors keep their names. Other entries, such as sparse buffers and the results of ``get_extra_state``, are
described by JSON in the file's metadata. The tensors within them get names that begin with ``PART``. Reading makes only
the types that are listed here, so it runs no code of a file's author.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.file_format import PART
from fedsim.core.vectors import same_values

OTHER_ENTRIES = "other_entries"
"""The key of the description in a file's metadata."""

_SEQUENCES: dict[str, type] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "Size": torch.Size}
_MAPPINGS: dict[str, type] = {"dict": dict, "OrderedDict": OrderedDict}


class DamagedStateError(ValueError):
    """A file describes its entries wrongly."""


class Packed(NamedTuple):
    """The content of a safetensors file."""

    tensors: dict[str, Tensor]
    metadata: dict[str, str]


def is_stored_by_name(value: Any) -> bool:
    """Return whether a file holds an entry of a ``state_dict`` as it is."""
    if not isinstance(value, Tensor):
        return False
    return value.layout is torch.strided and not value.is_quantized and value.dtype is not torch.complex128


def packed(state: Mapping[str, Any]) -> Packed:
    """Return a ``state_dict`` in the form of a file. Dense tensors are not copied.

    Raises:
        ConfigError: if a file cannot hold one of the entries.
    """
    tensors: dict[str, Tensor] = {}
    parts: list[Tensor] = []
    described = {}
    for name, value in state.items():
        if is_stored_by_name(value):
            tensors[name] = value
            continue
        try:
            described[name] = _described(value, parts)
        except TypeError as error:
            remedy = "let get_extra_state return only these, as vars(x) or str(x) may, and undo that in set_extra_state"
            if not name.endswith("_extra_state"):
                remedy = "use a layer with plain tensors in its place"
            raise ConfigError(
                f"model: {name} of its state_dict has {error}, but a saved model holds only tensors, arrays, numbers "
                f"and strings, also in lists, tuples and dicts; {remedy}"
            ) from None
    tensors |= {f"{PART}{number}": each for number, each in enumerate(parts)}
    return Packed(tensors, {OTHER_ENTRIES: json.dumps(described)} if described else {})


def _described(value: Any, parts: list[Tensor]) -> Any:
    """Return a single value of JSON, or a list of a kind and its arguments. Dense tensors are added to ``parts``."""
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind in _SEQUENCES.values():
        items = sorted(value, key=repr) if kind in (set, frozenset) else value  # for the same file in each process
        return [kind.__name__, *(_described(each, parts) for each in items)]
    if kind in _MAPPINGS.values():
        return [kind.__name__, *(_described(each, parts) for each in value.items())]
    if kind is bytes:
        return ["bytes", value.hex()]
    if kind in (torch.dtype, torch.device):
        return [kind.__name__, str(value).removeprefix("torch.")]
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufU":
        kind_name = "array" if kind is np.ndarray else "scalar"
        if value.dtype.kind == "U":
            return [kind_name, _described(value.tolist(), parts)]
        return [kind_name, _described(torch.from_numpy(np.array(value)), parts)]
    if not isinstance(value, Tensor):
        raise TypeError(f"an object of the class {kind.__name__}")
    return _described_tensor(value, parts)


def _described_tensor(tensor: Tensor, parts: list[Tensor]) -> list[Any]:
    if is_stored_by_name(tensor):
        parts.append(tensor)
        return ["tensor", len(parts) - 1]
    if tensor.layout is torch.strided and tensor.is_complex():
        return ["complex", _described(torch.view_as_real(tensor.resolve_conj()), parts)]
    if tensor.layout is torch.sparse_coo:
        tensor = tensor.detach().coalesce()
        members = [tensor.indices(), tensor.values()]
    elif tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        members = [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    elif tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        members = [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]
    else:
        raise TypeError("a quantized tensor" if tensor.is_quantized else f"a tensor of the layout {tensor.layout}")
    arguments = (_described(each, parts) for each in (*members, tensor.shape))
    return ["sparse", str(tensor.layout).removeprefix("torch."), *arguments]


def unpacked(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return the ``state_dict`` of which :func:`packed` has made these tensors and this metadata.

    Raises:
        DamagedStateError: if the description is damaged.
    """
    state: dict[str, Any] = {name: each for name, each in tensors.items() if not name.startswith(PART)}
    try:
        described = json.loads(metadata.get(OTHER_ENTRIES, "{}"))
        return state | {name: _value_of(each, tensors) for name, each in described.items()}
    except (AttributeError, LookupError, TypeError, ValueError, RuntimeError) as error:
        raise DamagedStateError(f"its metadata {OTHER_ENTRIES} is damaged") from error


def _value_of(description: Any, tensors: Mapping[str, Tensor]) -> Any:
    if not isinstance(description, list):
        return description
    kind, *arguments = (_value_of(each, tensors) for each in description)
    if kind in _SEQUENCES | _MAPPINGS:
        return (_SEQUENCES | _MAPPINGS)[kind](arguments)
    first, *others = arguments
    match kind:
        case "tensor":
            return tensors[f"{PART}{first}"]
        case "bytes":
            return bytes.fromhex(first)
        case "device":
            return torch.device(first)
        case "dtype" if isinstance(dtype := vars(torch)[first], torch.dtype):
            return dtype
        case "array" | "scalar":
            array = first.numpy().copy() if isinstance(first, Tensor) else np.array(first, dtype=str)
            return array if kind == "array" else array[()]
        case "complex":
            return torch.view_as_complex(first)
        # Without the checks, torch would follow wrong indices out of its memory.
        case "sparse" if first == "sparse_coo":
            indices, values, size = others
            return torch.sparse_coo_tensor(indices, values, size, check_invariants=True).coalesce()
        case "sparse":
            compressed, plain, values, size = others
            layout = vars(torch)[first]
            return torch.sparse_compressed_tensor(compressed, plain, values, size, layout=layout, check_invariants=True)
    raise ValueError(kind)


def copied_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a ``state_dict`` as it would be read from a file, in contiguous memory of its own."""
    tensors, metadata = packed(state)
    copies = {name: each.detach().clone().contiguous() for name, each in tensors.items()}
    copy = unpacked(copies, metadata)
    return {name: copy[name] for name in state}


def same_entry(one: Any, other: Any) -> bool:
    """Return whether two entries of a ``state_dict`` have the same types and values."""
    (ours, our_text), (theirs, their_text) = (packed({"entry": each}) for each in (one, other))
    return our_text == their_text and all(same_values(each.cpu(), theirs[name].cpu()) for name, each in ours.items())
