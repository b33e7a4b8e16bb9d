"""Completes the folder of a trained model of Hugging Face, so that ``transformers.pipeline`` needs nothing else."""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.batching.batches import tensors_in
from fedsim.data.batching.examples import Examples
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.pretrained.generation import make_greedy
from fedsim.problems.pretrained.hub import image_settings, load
from fedsim.problems.pretrained.pretrained_start import change_unit
from fedsim.problems.scoring.output_kinds import output_kind
from fedsim.runs.trained.shared_weights import share_weights, sweeps_of

logger = logging.getLogger("fedsim")

BILINEAR, BICUBIC = 2, 3
"""Pillow's numbers of the filters: a model resizes its images by the first, the reader of files by the second."""


def describe_outputs(model: Any, problem: Any, folder: Path) -> None:
    """Give the copy of a model the names and the unit of the run's labels, or the end of its texts."""
    if getattr(problem, "interface", None) is None:
        return
    if model.can_generate():
        if problem.interface.pretrained_on == "texts":
            make_greedy(model, problem.model.collate_for(None).tokenizer, bool(problem.interface.task))
        return
    encoding: Encoding = problem.encoding
    config, outputs, names = model.config, problem.interface.outputs, encoding.label_names or ()
    is_one_logit = encoding.classes == 2 and outputs == 1
    if is_one_logit:  # its sigmoid is the probability of the second class
        names = (encoding.known_labels or ())[1:]
    if len(names) == config.num_labels:
        config.id2label = dict(enumerate(map(str, names)))
        config.label2id = {name: at for at, name in config.id2label.items()}
    kind = output_kind("multilabel" if is_one_logit else encoding.targets)
    config.problem_type = kind.problem_type or config.problem_type
    if encoding.target_moments and not change_unit(model, encoding.target_moments, to_standardised=False):
        logger.warning(
            "%s predicts standardised numbers, because its head has no bias; target_moments in encoding.json has "
            "their mean and deviation", folder.name,
        )  # fmt: skip


def write_base(base: Any, problem: Any, folder: Path) -> None:
    """Write a model of transformers without its adapters, which are removed from it.

    transformers takes the names of the classes only from a folder that also has these weights. They are not merged,
    because ``PeftModel.from_pretrained`` must find the adapters in the same folder, and transformers then adds them.
    """
    for config in getattr(base, "peft_config", {}).values():
        # transformers does not find DoRA's magnitudes, and methods such as PiSSA would change the weights twice.
        start = getattr(config, "init_lora_weights", True)
        if getattr(config, "use_dora", False) or start not in (True, False, "gaussian"):
            logger.warning("%s has only the adapters; load them by PeftModel.from_pretrained", folder.name)
            return
    if getattr(getattr(problem, "model", None), "lora", None) and sweeps_of(folder.parent):
        _clear_replaced_heads(base)
    _remove_adapters(base)
    base._hf_peft_config_loaded = False  # with transformers' own add_adapter, it would save the adapters again
    try:
        base.save_pretrained(folder)
    except (RuntimeError, ValueError) as error:  # such as for quantized weights; the adapters are saved
        (folder / "config.json").unlink(missing_ok=True)
        logger.warning("%s has only the adapters (%s)", folder.name, error_text(error).partition("\n")[0])
        return
    share_weights(folder)


def _clear_replaced_heads(model: Any) -> None:
    """Set the head below peft's trained copy to zero. It is random, and would give each seed another file."""
    for head in (part.original_module for part in model.modules() if hasattr(part, "original_module")):
        for part in head.modules():
            for name, each in list(part.named_parameters(recurse=False)):
                setattr(part, name, nn.Parameter(torch.zeros_like(each), requires_grad=False))


def _remove_adapters(module: Any) -> None:
    """Put back the layers that peft has wrapped. The adapters' file has the trained copy of an ``original_module``."""
    for name, part in list(module.named_children()):
        inner = part
        while hasattr(inner, "original_module") or hasattr(inner, "base_layer"):
            inner = inner.original_module if hasattr(inner, "original_module") else inner.base_layer
        setattr(module, name, inner)
        _remove_adapters(inner)


def write_preprocessor(model: Any, problem: Any, folder: Path) -> None:
    """Write the tokenizer or the image processor that makes the run's inputs of raw examples."""
    if getattr(problem, "interface", None) is None:
        return
    examples, config = problem.train_x, model.config
    if model.main_input_name == "pixel_values":
        _write_image_processor(config, problem, folder)
    elif model.main_input_name == "input_ids" and problem.interface.pretrained_on != "texts":  # else it saves its own
        tokenizer = _used_by(examples, "PreTrainedTokenizerBase") or _tokenizer_of(config)
        if tokenizer is None:
            logger.warning("%s has no tokenizer, because none was found; save yours there", folder.name)
        else:
            tokenizer.save_pretrained(folder)


def _used_by(examples: Any, base_class: str) -> Any:
    """Return an object of a class of transformers that the ``collate`` or the source of lazy examples refers to."""
    level = [examples.collate, examples.source] if isinstance(examples, Examples) else []
    for _ in range(4):
        for each in level:
            if any(kind.__name__ == base_class for kind in type(each).__mro__):
                return each
        level = [part for each in level for part in _parts(each)]
    return None


def _parts(value: Any) -> Iterator[Any]:
    """Yield the variables that a function uses, or the attributes of an object."""
    if isinstance(value, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif inspect.ismethod(value):
        yield from (value.__self__, value.__func__)
    elif inspect.isfunction(value):
        with suppress(ValueError):  # a variable has been deleted
            variables = inspect.getclosurevars(value)
            yield from (*variables.nonlocals.values(), *variables.globals.values(), *(value.__defaults__ or ()))
    elif not (inspect.ismodule(value) or inspect.isclass(value)):
        yield from getattr(value, "__dict__", {}).values()


def _tokenizer_of(config: Any) -> Any:
    """Return the tokenizer that is stored with a loaded model, for data that were tokenized before the run."""
    if not config.name_or_path:
        return None
    try:
        options = {"local_files_only": True, "trust_remote_code": False}
        tokenizer = load("AutoTokenizer", config.name_or_path, revision=_commit(config), **options)
    except ConfigError:
        return None
    if len(tokenizer) <= len(set(tokenizer.all_special_ids)):  # transformers makes an empty one without files
        return None
    if tokenizer.pad_token is None and (padding := getattr(config, "pad_token_id", None)) is not None:
        tokenizer.pad_token = tokenizer.convert_ids_to_tokens(padding)
    return tokenizer


def _commit(config: Any) -> str | None:
    return getattr(config, "_commit_hash", None)


def _write_image_processor(config: Any, problem: Any, folder: Path) -> None:
    examples, encoding = problem.train_x, problem.encoding
    if encoding.moments is None and (own := _used_by(examples, "ImageProcessingMixin")) is not None:
        own.save_pretrained(folder)
        return
    inputs = examples.read(examples.some_rows(16))[0] if isinstance(examples, Examples) else examples[:256]
    images = next(tensors_in(inputs))
    scaling = _scaling(config, encoding, images.cpu()) if images.ndim == 4 else None
    if scaling is None:
        logger.warning(
            "%s has no image processor, because the images were not standardised by channel; save yours there",
            folder.name,
        )
        return
    read = tuple(images.shape[2:])
    height, width = sides = problem.interface.image_size or read
    channels = getattr(config, "num_channels", 3)
    # That of ViT for every model: it resizes the whole image as the run did, while others crop it.
    settings = {
        "image_processor_type": "ViTImageProcessor",
        "do_convert_rgb": channels == 3,
        "do_resize": True,
        "size": {"height": height, "width": width},
        "resample": BICUBIC if sides == read else BILINEAR,
        "do_rescale": True,
        "rescale_factor": 1 / 255,
        "do_normalize": True,
        "image_mean": [mean for mean, _ in scaling] * (channels // len(scaling)),
        "image_std": [deviation for _, deviation in scaling] * (channels // len(scaling)),
    }
    (folder / "preprocessor_config.json").write_text(json.dumps(settings, indent=2) + "\n")


def _scaling(config: Any, encoding: Encoding, images: Tensor) -> list[tuple[float, float]] | None:
    """Return mean and deviation that make the inputs ``images`` of pixels in 0 to 1; None if there are none."""
    if encoding.scaling in ("images", "bytes") and encoding.moments:
        return [(mean, deviation or 1.0) for mean, deviation in encoding.moments]
    if encoding.scaling == "features":
        return None
    low, high = (float(each) for each in torch.aminmax(encoding.decode(images).float()))
    if low < -1e-3:  # the user has standardised them, presumably as the model was trained
        return _scaling_of(config) if encoding.moments is None else None
    white = 255 if high > 1.001 else 1
    return [(mean / white, (deviation or 1.0) / white) for mean, deviation in encoding.moments or [(0.0, 1.0)]]


def _scaling_of(config: Any) -> list[tuple[float, float]] | None:
    settings: Mapping[str, Any] = {}
    with suppress(ConfigError):
        settings = image_settings(config.name_or_path, _commit(config)) if config.name_or_path else {}
    moments: list[Any] = [settings.get(key) for key in ("image_mean", "image_std")]
    return list(zip(*moments, strict=False)) if all(isinstance(each, list) for each in moments) else None
