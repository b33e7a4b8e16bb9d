"""Writes the model of a run: as a safetensors file, and for Hugging Face as a folder that its libraries load."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedsim.core.disk.files import open_plain, write
from fedsim.core.errors import FedsimError, error_text
from fedsim.core.state_dicts import DamagedStateError, is_stored_by_name, packed, unpacked
from fedsim.data.preprocessing.fitting import Fit
from fedsim.problems import LabelledProblem, Problem
from fedsim.problems.pretrained.hub import quietly
from fedsim.problems.sharing import UNTRAINED
from fedsim.problems.torch_modules.frozen import FROZEN_HASH, frozen_parameters, is_huggingface
from fedsim.problems.torch_modules.modules import copy_module
from fedsim.runs.trained.pretrained_folder import describe_outputs, write_base, write_preprocessor
from fedsim.runs.trained.saved_encoding import SCALING_HASH, saved_of
from fedsim.runs.trained.shared_weights import WEIGHTS

logger = logging.getLogger("fedsim")

COPIED_BYTES = 2**24
"""Size of frozen weights up to which the result of a run has a copy of them. Larger ones are mapped from its file."""


def write_model(path: Path, problem: Problem, model: Tensor, frozen_sha256: str | None = None) -> None:
    """Write a model ``[d]`` as a safetensors file, atomically. A file without frozen weights gets their hash."""
    model = model.cpu()
    module = problem.loaded_module(model)
    lacks_frozen = frozen_sha256 is not None and module is not None and is_huggingface(module)
    metadata = {FROZEN_HASH: frozen_sha256} if lacks_frozen else {}
    if problem.sharing is not None and not len(model):
        metadata[UNTRAINED] = "true"
    if isinstance(problem, LabelledProblem) and problem.encoding:  # for a copy of the file, without its encoding
        fit = Fit.of(problem.encoding)
        metadata |= {name: "true" for name in ("scales_features", "scales_targets") if getattr(fit, name)}
        if (saved := saved_of(problem)) and (sha256 := saved.scaling_sha256):
            metadata[SCALING_HASH] = sha256
    content = packed(problem.saved_tensors(model))
    write(path, _file_parts(content.tensors, metadata | content.metadata))


def read_model_file(path: Path) -> dict[str, Any]:
    """Return the state dict in a safetensors file.

    Raises:
        FedsimError: if the file cannot be read.
    """
    from safetensors import SafetensorError, safe_open
    from safetensors.torch import load_file

    try:
        open_plain(path).close()  # a pipe would never end
        with safe_open(path, "pt") as file:
            metadata = file.metadata() or {}
        return unpacked(load_file(path), metadata)
    except (OSError, SafetensorError, DamagedStateError) as error:
        raise FedsimError(f"{path}: cannot be read ({error_text(error)})") from None


def _file_parts(tensors: Mapping[str, Tensor], metadata: Mapping[str, Any]) -> Iterator[Any]:
    """Yield the header of a safetensors file, and then the memory of each tensor.

    The library's ``save`` holds two copies of all tensors, and its ``save_file`` rejects tied weights.
    """
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))  # aligns each tensor in the file
    header: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    end = 0
    for name in names:
        tensor = tensors[name]
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": _dtype_name(tensor.dtype), "shape": list(tensor.shape), "data_offsets": [start, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    for name in names:
        if tensors[name].numel():
            yield tensors[name].detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data


@cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a dtype in safetensors files, such as ``F32``."""
    from safetensors.torch import save

    file = save({"x": torch.zeros(1, dtype=dtype)})
    return str(json.loads(file[8 : 8 + int.from_bytes(file[:8], "little")])["x"]["dtype"])


def final_tensors(problem: Problem, model: Tensor, file: Path | None) -> dict[str, Any]:
    """Return the tensors of a model ``[d]`` for the result of a run, given the file to which it was written, if any."""
    model = model.cpu()
    module = problem.loaded_module(model)
    frozen = {} if module is None or is_huggingface(module) else frozen_parameters(module)
    if file is not None and sum(each.nbytes for each in packed(frozen).tensors.values()) > COPIED_BYTES:
        mapped = read_model_file(file)  # takes memory only for the tensors that are used
        return {name: mapped[name] for name in problem.saved_tensors(model)}
    state = problem.state_dict(model)
    return state | {name: each.contiguous() for name, each in state.items() if is_stored_by_name(each)}


def write_pretrained(folder: Path, problem: Problem, model: Tensor, twin: Path | None = None) -> None:
    """Write a model ``[d]`` of transformers or peft as a folder that stands alone; do nothing for other models.

    ``twin`` is such a folder that the run has written before, with its warnings.

    Raises:
        OSError: if the folder cannot be written.
    """
    from safetensors import SafetensorError

    module = problem.loaded_module(model.cpu())
    if module is None or not is_huggingface(module):
        return
    saved: Any = copy_module(module, share_frozen=True)
    for buffer in saved.buffers():
        buffer.data = buffer.data.clone()  # running statistics are views of one vector, like tied weights
    if getattr(saved, "trains_below_adapters", False):  # peft's file would lack what was trained
        saved = saved.merge_and_unload()
    has_adapters = hasattr(type(saved), "get_base_model")
    base = saved.get_base_model() if has_adapters else saved
    for file in folder.glob(WEIGHTS):
        file.unlink()  # it may be a link, which other folders share
    try:
        with quietly():
            describe_outputs(base, problem, folder)
            # By default, peft looks on the hub whether the size of the embeddings has changed.
            saved.save_pretrained(folder, **({"save_embedding_layers": False} if has_adapters else {}))
            # transformers cannot load methods such as prompt tuning, which have no layers within the model.
            if any(hasattr(part, "base_layer") for part in base.modules()):
                write_base(base, problem, folder)
            write_preprocessor(base, problem, folder)
    except SafetensorError as error:
        raise OSError(error_text(error)) from error
    except ValueError as error:  # transformers loads settings that it refuses to save
        logger.warning("%s is incomplete (%s); model.safetensors has the model", folder.name, error_text(error))
    for file in folder.glob("*.safetensors"):  # safetensors writes them with mode 600, and ignores the umask
        with suppress(OSError):
            file.chmod(folder.stat().st_mode & 0o666)
    save_preprocessor = getattr(getattr(problem, "model", None), "save_preprocessor", None)
    if save_preprocessor is not None:
        save_preprocessor(folder)
    if twin is None and getattr(getattr(problem, "interface", None), "is_personal", False):
        logger.warning(
            "%s has the initial values of what clients keep for themselves, so it does not give the run's metrics; "
            "checkpoint.own_models=true saves their models", folder.name,
        )  # fmt: skip
