"""Scales arrays of rows as a table is scaled. Problems do so for fedsim's own models of rows."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core.errors import ConfigError
from fedsim.data.dataset import SCALED, Dataset
from fedsim.data.preprocessing.encoding import SCALED_ROWS, Encoding, fit_moments
from fedsim.data.preprocessing.fitting import FIT
from fedsim.data.preprocessing.scaling import lacks_scale, with_bounded_flags
from fedsim.data.summary import listed


def may_fit_rows(data: Dataset) -> bool:
    """Return whether data are arrays of rows on which a run may fit a scale. A private run needs public rows."""
    are_numbers = data.has_array_rows and "characters" not in data.encoding.inputs
    return are_numbers and (data.encoding.fitted_on_test or not FIT.get().on_public_rows)


def with_scaled_rows(data: Dataset, server: Encoding | None) -> Dataset:
    """Return the data with each feature standardised; the same object if they are no rows, or have a stated scaling.

    A node with its own data follows the encoding of its ``server``.
    """
    own = data.encoding
    if not may_fit_rows(data) or data.scaling_is_chosen or own.scaling != "none":
        return data
    if server is not None:
        moments = server.moments if SCALED_ROWS in server.inputs else None
    elif not FIT.get().scales_features:
        moments = None
    elif own.fitted_on_test:
        rows = data.test_x[data.public_tests]
        moments = with_bounded_flags(replace(own, scaling="features").moments_of(rows), rows)
    else:
        moments = with_bounded_flags(fit_moments(data.train_x, "features"), data.train_x)
    if moments is None:
        return data
    fitted = replace(own, scaling="features", moments=moments, inputs={**own.inputs, SCALED_ROWS: True})
    train, test = (fitted.encode(each, data.name) for each in (data.train_x, data.test_x))
    return replace(data, train_x=train, test_x=test, fitted=fitted, pooled_statistics=SCALED)


def check_public_scale(data: Dataset) -> None:
    """Reject standardised rows with large features for which the public rows of a private run have given no scale."""
    encoding = data.encoding
    if not (data.has_array_rows and encoding.fitted_on_test and encoding.scaling == "features" and FIT.get().is_new):
        return
    if len(columns := np.flatnonzero(lacks_scale(data.train_x.numpy(), data.test_x[data.public_tests].numpy()))):
        raise ConfigError(
            f"{data.name}: a private run cannot scale column {listed(columns.tolist())} (from 0), because its public "
            "test rows have only one value there; add test rows with other values, or leave the column out"
        )
