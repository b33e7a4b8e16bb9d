"""Keeps the trained head of a classifier for the classes that it has by name, and otherwise reports what happens."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from fedsim.data.summary import listed
from fedsim.problems.pretrained.pretrained_start import output_layer, reorder_outputs

_NO_NAME = re.compile(r"(?i)(label_)?[-+]?\d+(\.\d*)?|true|false")


@torch.no_grad()
def fit_head(model: Any, new: set[str], before: Mapping[int, str], now: Sequence[str], load: Callable[[], Any]) -> str:
    """Give a classifier the trained outputs of the data's classes, and return a warning if there are none.

    Args:
        model: the model, loaded with the outputs of the run from a file that has a head.
        new: names of the weights that were not loaded. Those that get trained values are removed.
        before: the ``id2label`` of the file.
        now: the classes of the data. Two of them may share one output.
        load: returns the model with the outputs of its file.
    """
    outputs, known = model.config.num_labels, [str(before[at]) for at in sorted(before)]
    now = now[-outputs:] if len(known) == outputs else now  # one output stands for the second class
    layer, rows = output_layer(model, outputs), _rows(known, now)
    own = _parameter_names(model, layer)
    is_loaded = len(known) == outputs and not own & new
    if layer is not None and rows:
        trained = layer if is_loaded else output_layer(load(), len(known))
        if trained is not None:
            _take_outputs(layer, trained, rows, outputs)
            new -= own
            return ""
    classes = f"its head is for {listed(known)}, the data have {listed(now)}"
    if is_loaded:
        if layer is None or not (_has_names(known) and _has_names(now)):
            reorder_outputs(model, before, dict(enumerate(now)))
            if _are_same_classes(known, now):
                return ""
            return f"{classes}; the head is kept, and its outputs stand for the data's classes in this order"
        _initialise(layer, model.config)
    return f"{classes}; the head is replaced by a new one. To keep it, give the classes its names"


def _parameter_names(model: Any, layer: nn.Module | None) -> set[str]:
    """Return the names that the parameters of a layer have in the model."""
    if layer is None:
        return set()
    return {name for name, each in model.named_parameters() if any(each is own for own in layer.parameters())}


def _take_outputs(layer: nn.Module, trained: nn.Module, rows: list[int], outputs: int) -> None:
    """Give a layer these rows of a trained one. One output for two classes gets the difference of their rows."""
    for mine, theirs in zip(layer.parameters(), trained.parameters(), strict=True):
        mine.data = theirs.data[rows] if len(rows) == outputs else theirs.data[rows].diff(dim=0)


def _initialise(layer: Any, config: Any) -> None:
    layer.weight.data = nn.init.normal_(layer.weight.clone(), std=getattr(config, "initializer_range", 0.02))
    if layer.bias is not None:
        layer.bias.data = torch.zeros_like(layer.bias)


def _are_same_classes(known: Sequence[str], now: Sequence[str]) -> bool:
    return sorted(each.casefold().removeprefix("label_") for each in known) == sorted(map(str.casefold, now))


def _has_names(classes: Sequence[str]) -> bool:
    return not all(map(_NO_NAME.fullmatch, classes))


def _rows(known: Sequence[str], now: Sequence[str]) -> list[int]:
    """Return the output of each class of the data, by name in any letter case; empty unless each has its own."""
    row_of = {name.casefold(): at for at, name in enumerate(known)}
    rows = [known.index(name) if name in known else row_of.get(name.casefold(), -1) for name in now]
    return rows if _has_names(now) and -1 not in rows and len(set(rows)) == len(rows) else []
