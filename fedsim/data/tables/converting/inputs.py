"""The class :class:`TableInputs`: the columns of a table's encoding, and their entry in ``Encoding.inputs``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.process.memory import return_freed_memory
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.tables.converting.features import Feature, common_dtype, feature_values, matrix, warn_of_empty_rows
from fedsim.data.tables.table import Table

VALUES_AT_ONCE = 2**22
"""Number of inputs that are standardised at a time, so that no float64 copy of all of them is made."""


@dataclass(frozen=True)
class TableInputs:
    """The features in the order of the inputs, the further texts for missing values, and the type of the inputs."""

    features: Sequence[Feature]
    missing: Sequence[str]
    dtype: np.dtype[Any]

    def to_json(self) -> dict[str, Any]:
        """Return entries of ``Encoding.inputs``."""
        columns = [
            {key: value for key, value in asdict(each).items() if value not in (None, ())} for each in self.features
        ]
        return {"kind": "table", "columns": columns, "missing": list(self.missing), "dtype": self.dtype.name}

    @classmethod
    def of(cls, encoding: Encoding, where: str) -> TableInputs:
        """Return the columns of an encoding, which may come from a stranger's file."""
        inputs = encoding.inputs
        if inputs["kind"] != "table":
            raise ConfigError(f"{where}: is a table, but the model was trained on {inputs['kind']}")
        try:
            features = [Feature(**each) for each in inputs["columns"]]
            if not features or not all(map(_is_valid, features)):
                raise ValueError("wrong columns")
            if inputs["dtype"] not in ("float32", "float64", "int64", "uint8"):
                raise ValueError("wrong dtype")
            return cls(features, [str(each) for each in inputs["missing"]], np.dtype(inputs["dtype"]))
        except (KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"{where}: the saved encoding of the table is damaged ({error_text(error)})") from None

    def values(self, table: Table) -> list[NDArray[Any]]:
        """Return the result of :func:`~fedsim.data.tables.converting.features.feature_values` for each feature."""
        warn_of_empty_rows(table, self.features, self.missing)
        return [feature_values(table, each, self.missing) for each in self.features]

    def widened(self, table: Table, values: Sequence[NDArray[Any]]) -> TableInputs:
        """Return a copy whose type can hold new rows, which may have fractions where the training rows had none."""
        common_dtype(table, self.features, values)
        fits = self.dtype.kind == "f" or all(np.array_equal(each.astype(self.dtype), each) for each in values)
        return self if fits else TableInputs(self.features, self.missing, np.dtype(np.float64))

    def raw(self, where: str, values: Sequence[NDArray[Any]]) -> NDArray[Any]:
        """Return the inputs before they are scaled."""
        self._make_room(where, len(values[0]), self.dtype.itemsize)
        return matrix(self.features, values, self.dtype)

    def encoded(self, where: str, values: Sequence[NDArray[Any]], encoding: Encoding) -> Tensor:
        """Return the inputs, shaped and scaled by ``encoding``."""
        if encoding.scaling not in ("features", "all"):
            return encoding.encode(self.raw(where, values), where)
        rows = len(values[0])
        step = max(1, VALUES_AT_ONCE // self._make_room(where, rows, 4))
        inputs = torch.empty(0)
        for start in range(0, rows, step):
            part = encoding.encode(
                matrix(self.features, [each[start : start + step] for each in values], self.dtype), where
            )
            inputs = inputs if start else torch.empty(rows, *part.shape[1:], dtype=part.dtype)
            inputs[start : start + step] = part
        return inputs

    def _make_room(self, where: str, rows: int, itemsize: int) -> int:
        """Return the number of inputs of a row, and reject more rows than fit into memory."""
        width = sum(each.width for each in self.features)
        remedy = "leave out columns with many categories, or use fewer rows"
        check_fits(where, f"{rows:,} rows of {width:,} inputs", rows * width * itemsize, remedy)
        if rows * width > VALUES_AT_ONCE:
            pa.default_memory_pool().release_unused()  # that of the table, which both would keep beside the inputs
            return_freed_memory()
        return width


def _is_valid(feature: Feature) -> bool:
    widths = {"number": 1, "date": 1, "category": len(feature.categories), "list": feature.width}
    has_texts = all(isinstance(each, str) for each in (feature.name, *feature.categories))
    has_fill = feature.fill is None or bool(np.isfinite(feature.fill))
    return has_texts and has_fill and type(feature.width) is int and 0 < feature.width == widths.get(feature.kind)
