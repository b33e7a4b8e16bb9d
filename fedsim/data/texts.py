"""Makes a data set of the texts in a table. The model brings the tokenizer, which reads them one batch at a time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedsim.core.errors import ConfigError
from fedsim.data.batches import LABEL_COLUMNS
from fedsim.data.dataset import Dataset
from fedsim.data.frames import frame_column
from fedsim.data.labels import IGNORED

if TYPE_CHECKING:
    import pandas as pd


def text_dataset(
    frames: Sequence[pd.DataFrame], text: Any, label: Any, client: Any, targets: str, name: str
) -> Dataset:
    """Return the texts in the rows for training, and in those for testing if there are any.

    Arguments are those of :class:`~fedsim.data.files.TableFile`.

    Raises:
        ConfigError: if a column does not exist, or has missing values.
    """
    clients = None if client is None else frame_column(name, frames[0], client)
    options: dict[str, Any] = {"clients": clients, "targets": targets, "name": name}
    if targets == "sequence":
        if label is not None:
            raise ConfigError(f"data.label={label}: has no effect with problem.targets=sequence, which continues texts")
        options |= {"collate": _without_tokens, "classes": 2}
    elif label is None and (label := next((each for each in LABEL_COLUMNS if each in frames[0].columns), None)) is None:
        raise ConfigError(
            f"{name}: give data.label, one of {', '.join(map(str, frames[0].columns))}; or problem.targets=sequence "
            "for a language model"
        )
    parts = []
    for frame in frames:
        values = [_complete_column(name, frame, each).astype(str).tolist() for each in _as_list(text)]
        columns = dict(zip(("text", "text_pair"), values, strict=False))
        if label is not None:
            labels = [_complete_column(name, frame, each) for each in _as_list(label)]
            columns["label"] = (labels[0] if len(labels) == 1 else np.column_stack(labels)).tolist()
        parts.append([dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)])
    if len(_as_list(label)) > 1:
        options["label_names"] = _as_list(label)
    return Dataset.from_examples(*parts, **options)


def _as_list(columns: Any) -> list[Any]:
    return list(columns) if isinstance(columns, (list, tuple)) else [columns]


def _complete_column(name: str, frame: pd.DataFrame, column: Any) -> Any:
    values = frame_column(name, frame, column)
    if missing := int(values.isna().sum()):
        raise ConfigError(f"{name}: column {column} has {missing} missing values; fill them in, or remove their rows")
    return values


def _without_tokens(items: list[dict[str, str]]) -> dict[str, Any]:
    """Collate texts for a language model. They have no labels until a tokenizer has divided them."""
    return {key: [each[key] for each in items] for key in items[0]} | {"labels": torch.full((len(items), 1), IGNORED)}
