"""Reads a safetensors file that must fit a given model."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from fedsim.core.checks import check_path
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.file_format import PART
from fedsim.core.state_dicts import DamagedStateError, unpacked
from fedsim.core.vectors import all_finite, same_values


class StateFile(NamedTuple):
    """The ``state_dict`` in a file, and the file's metadata."""

    state: dict[str, Any]
    metadata: dict[str, str]


def read_state(
    setting: str, value: str | Path, expected: Mapping[str, Tensor], tied: Iterable[Sequence[str]] = ()
) -> StateFile:
    """Read a safetensors file, whose dense tensors must have the names, shapes and dtypes of ``expected``.

    Args:
        setting: name of the setting with the path, for error messages.
        value: the path.
        expected: tensors by name.
        tied: the names of each tensor that has several names. The file needs only one of them.

    Raises:
        ConfigError: if the file cannot be read, has other tensors, or has non-finite values that ``expected``
            does not have.
    """
    from safetensors import SafetensorError, safe_open

    path = check_path(setting, value)
    if not path.is_file():
        raise ConfigError(f"{setting}={value}: is not a file; give one such as model.safetensors in a run directory")
    try:
        with safe_open(path, "pt") as file:
            names, metadata = file.keys(), file.metadata() or {}
            shapes = {name: file.get_slice(name).get_shape() for name in names if not name.startswith(PART)}
            stored_as = _stored_names(shapes, expected, tied)
            _check_shapes(f"{setting}={value}", {name: shapes[stored] for name, stored in stored_as.items()}, expected)
            tensors = {name: file.get_tensor(stored_as[name]) for name in expected}
            others = unpacked({name: file.get_tensor(name) for name in names if name.startswith(PART)}, metadata)
    except (OSError, SafetensorError, DamagedStateError) as error:
        raise ConfigError(
            f"{setting}={value}: cannot be read ({error_text(error)}); "
            "write it with safetensors.torch.save_file(module.state_dict(), FILE)"
        ) from None
    for name, tensor in tensors.items():
        if tensor.dtype != expected[name].dtype:
            raise ConfigError(
                f"{setting}={value}: '{name}' has the dtype {tensor.dtype}, must be {expected[name].dtype}"
            )
        if not all_finite(tensor) and not same_values(tensor, expected[name]):  # a mask may be -inf or NaN
            raise ConfigError(f"{setting}={value}: '{name}' has non-finite values")
    return StateFile(others | tensors, metadata)


def _stored_names(in_file: Collection[str], expected: Collection[str], tied: Iterable[Sequence[str]]) -> dict[str, str]:
    """Return for each tensor its name in the file, which may be another one if it is tied."""
    stored_as = {name: name for name in in_file}
    for names in tied:
        if stored := next((name for name in names if name in in_file), None):
            stored_as = {name: stored for name in names if name in expected} | stored_as
    return stored_as


def _check_shapes(where: str, shapes: Mapping[str, list[int]], expected: Mapping[str, Tensor]) -> None:
    for name in sorted(shapes.keys() ^ expected.keys()):
        wrong = f"lacks the tensor '{name}'" if name in expected else f"has '{name}', which the model lacks"
        raise ConfigError(f"{where}: {wrong}")
    for name, tensor in expected.items():
        if shapes[name] != list(tensor.shape):
            raise ConfigError(f"{where}: '{name}' has the shape {shapes[name]}, must be {list(tensor.shape)}")
