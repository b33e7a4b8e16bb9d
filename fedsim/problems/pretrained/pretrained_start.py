"""Makes a loaded model of transformers fit a run: its adapters, the outputs of its head, and the size of its images.

Images are resized to the first of these sizes that is set: ``model.size``, for which ViT's position embeddings are
interpolated; that of the resumed run or of ``initial=``; ``crop_size`` or else ``size`` of
``preprocessor_config.json``, if the model accepts it; ``image_size`` of ``config.json``; that of the data.
"""

from __future__ import annotations

import json
import tempfile
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.preprocessing.scaling import Moments
from fedsim.problems.pretrained.hub import check_installed, quietly

ADAPTER_CONFIG = "adapter_config.json"

USED_LENGTH, LONGEST = "fedsim_length", "fedsim_longest"
"""Settings of a saved tokenizer: the run's ``model.length``, and the ``model_max_length`` that it had before."""


def saved_length(name: str) -> int | None:
    """Return the ``model.length`` of the run that has saved the folder ``name``; None for other models."""
    try:
        length = json.loads(Path(name, "tokenizer_config.json").read_bytes())[USED_LENGTH]
    except (OSError, ValueError, LookupError, TypeError):  # loading the tokenizer reports a damaged file
        return None
    return length if type(length) is int and length >= 2 else None


def load_merged(name: str, load: Callable[[str], tuple[Any, Any]]) -> tuple[Any, Any]:
    """Return ``load(name)``, a model and its report. Adapters in the folder ``name`` are merged into the weights.

    Raises:
        ConfigError: if the adapters do not fit the model.
    """
    if not Path(name, ADAPTER_CONFIG).is_file():
        return load(name)
    check_installed("peft")
    import peft

    # transformers would add the adapters in a form that it cannot merge, so it gets the other files only.
    with tempfile.TemporaryDirectory() as others:
        for file in Path(name).resolve().iterdir():
            if file.name != ADAPTER_CONFIG:
                Path(others, file.name).symlink_to(file)
        try:
            model, report = load(others)
        except ConfigError as error:
            raise ConfigError(str(error).replace(others, name)) from error.__cause__
    model.name_or_path = model.config.name_or_path = name
    try:
        config = peft.PeftConfig.from_pretrained(name)
        config.task_type = None  # the run may have another task
        options = {"config": config, "torch_device": "cpu", "ignore_mismatched_sizes": True}
        with quietly(), warnings.catch_warnings(action="ignore"):  # of a head for other classes, which stays new
            model = peft.PeftModel.from_pretrained(model, name, **options).merge_and_unload()
    except Exception as error:  # the libraries raise many types of errors
        reason = error_text(error).strip().partition("\n")[0]
        raise ConfigError(f"model.name={name}: its adapters cannot be merged ({reason}); give their model") from error
    return model.requires_grad_(True).eval(), report


def output_layer(model: nn.Module, outputs: int) -> nn.Linear | None:
    """Return the last linear layer of a classifier, if it computes the ``outputs`` alone."""
    layers = [(name, part) for name, part in model.named_modules() if isinstance(part, nn.Linear)]
    if not layers or ".lora_" in layers[-1][0] or layers[-1][1].out_features != outputs:
        return None
    return layers[-1][1]


def reorder_outputs(model: nn.Module, before: Mapping[int, str], now: Mapping[int, str]) -> None:
    """Give each class the output that the model was trained with, if both ``id2label`` have the same names."""
    row_of = {str(name).casefold(): int(at) for at, name in before.items()}
    rows = [row_of.get(now[at].casefold(), -1) for at in range(len(now))]
    if sorted(rows) == list(range(len(before))) and (layer := output_layer(model, len(rows))) is not None:
        for each in layer.parameters():
            each.data = each.data[rows]


def change_unit(model: nn.Module, moments: Moments, to_standardised: bool) -> bool:
    """Let a model that predicts in the unit of the data predict standardised numbers, or the reverse.

    Returns:
        Whether this is possible, which needs a last linear layer with a bias.
    """
    layer = output_layer(model, len(moments))
    if layer is None or layer.bias is None:
        return False
    shift, factor = torch.tensor(moments, dtype=torch.float64).T
    if to_standardised:
        shift, factor = -shift / factor, 1 / factor
    # New tensors, because a copy of a module shares its frozen weights.
    layer.weight.data = (layer.weight.data * factor[:, None]).to(layer.weight.dtype)
    layer.bias.data = (layer.bias.data * factor + shift).to(layer.bias.dtype)
    return True


def processor_size(settings: Mapping[str, Any]) -> tuple[int, ...]:
    """Return height and width of the images that an image processor with these settings makes; empty if unknown."""
    crops = settings.get("do_center_crop", True) and settings.get("crop_size")
    return _sides(crops or (settings.get("do_resize", True) and settings.get("size")))


def _sides(size: Any) -> tuple[int, ...]:
    if isinstance(size, Mapping):
        size = (size["height"], size.get("width")) if size.get("height") else size.get("shortest_edge")
    sides = tuple(size) if isinstance(size, (list, tuple)) else (size, size)
    return sides if len(sides) == 2 and all(type(each) is int and 0 < each <= 10_000 for each in sides) else ()


@torch.no_grad()
def fit_image_size(model: Any, required: Any, preferred: tuple[int, ...]) -> tuple[int, ...]:
    """Return height and width of a model's images; empty if they keep their size.

    Args:
        model: a model of transformers in evaluation mode.
        required: a size to which the model is adapted if necessary; None or empty for none.
        preferred: the size to take otherwise, unless the model only takes that of its configuration.
    """
    own = _sides(getattr(model.config, "image_size", None))
    sides = _sides(required) or preferred or own
    if own and sides != own:
        images = torch.zeros(1, getattr(model.config, "num_channels", 3), *sides, dtype=model.dtype)
        try:
            model(pixel_values=images)
        except (RuntimeError, ValueError):
            if not required:
                return own
            _interpolate_positions(model, images)
    return sides


def _interpolate_positions(model: Any, images: torch.Tensor) -> None:
    """Give a model like ViT a table of positions for these images. The table is saved, unlike an argument of a call."""
    embeddings, sides = getattr(model.base_model, "embeddings", None), tuple(images.shape[2:])
    needed = ("interpolate_pos_encoding", "position_embeddings", "patch_embeddings")
    if embeddings is None or not all(hasattr(embeddings, each) for each in needed) or sides[0] != sides[1]:
        return  # the check of the module reports the error
    try:
        tokens = embeddings(images, interpolate_pos_encoding=True)
        embeddings.position_embeddings.data = embeddings.interpolate_pos_encoding(tokens, *sides).clone()
    except (AttributeError, RuntimeError, TypeError, ValueError):
        return
    embeddings.image_size = embeddings.patch_embeddings.image_size = sides
    model.config.image_size = sides[0]
