"""Checks the setting ``server_examples``, and sets the server's share of the training rows aside."""

from __future__ import annotations

from dataclasses import replace
from os import PathLike
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_number, check_path
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset


def checked_source(given: Any) -> float | str:
    """Return ``server_examples`` as a share or as an existing path; raises :class:`ConfigError` otherwise."""
    if not isinstance(given, (str, PathLike)):
        return float(check_number("server_examples", given, above=0, below=1))
    path = check_path("server_examples", str(given))
    if not path.exists():
        raise ConfigError(f"server_examples={given}: no such file or folder; give one, or a share such as 0.1")
    return str(path)


def split_off_server(
    data: Dataset, rows: NDArray[np.int64], strata: NDArray[np.int64] | None, share: float, randomness: Randomness
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Divide some training rows into those that stay for the clients, and a share for the server, both ascending.

    ``strata`` has the class of every row of the training set, or is None.
    """
    draw = randomness("server examples")
    if data.ties is None or data.ties.groups is None:
        taken, kept = np.split(draw.permutation(len(rows)), [max(1, int(share * len(rows)))])
    else:  # whole groups, and without regard to times, because the server trains on its examples
        sites = None if data.train_ids is None else data.train_ids.numpy()[rows]
        ties = replace(data.ties.of(rows), times=None)
        kept, taken = ties.split(share, draw, sites, None if strata is None else strata[rows])
    if not len(kept) or not len(taken):
        raise ConfigError(f"problem.server_examples={share:g}: the training set is too small to divide; give a file")
    return rows[np.sort(kept)], rows[np.sort(taken)]
