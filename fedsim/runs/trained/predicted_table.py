"""Turns the outputs of a module into a table of classes and probabilities, or of numbers."""

from __future__ import annotations

from typing import Any

import pandas as pd
from torch import Tensor

from fedsim.data.batching.batches import Inputs
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.problems.scoring.output_kinds import output_kind


def predicted_table(outputs: Tensor, encoding: Encoding, interface: ModelInterface, inputs: Any = None) -> pd.DataFrame:
    """Return the rows of :meth:`fedsim.Run.predict` for the outputs ``[n, ...]`` of a batch.

    An ``attention_mask`` among its ``inputs`` marks the positions that are no padding.

    Raises:
        ConfigError: if the outputs do not fit the run's labels.
    """
    mask = inputs.kwargs.get("attention_mask") if isinstance(inputs, Inputs) else None
    return output_kind(encoding.targets).table(outputs, encoding, interface, mask)
