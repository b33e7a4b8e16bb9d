"""Reads the hash of a run's data from its manifest. Reports need it, and must not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

BASE_DATA = "base_data"
"""Key of an identity whose problem extends the ``prepare`` of its base class: ``data_sha256`` and
``data_depends_on_seed`` of that class."""

PLAIN = "plain_data_sha256"
"""Key of an identity whose data were preprocessed for privacy, or scaled for its model: their hash without that."""

EXAMPLES = "examples_sha256"
"""Key of a manifest whose user's data name their clients: a hash that is the same for all partitions of them."""


def compared_sha256(identity: Mapping[str, Any]) -> str:
    """Return the hash of the data that is the same with and without privacy; empty if the identity has none."""
    return str(identity.get(PLAIN, identity.get("data_sha256", "")))


def loaded_sha256(identity: Mapping[str, Any]) -> str | None:
    """Return the hash of the data that are the same for all seeds; None if the identity has no such hash."""
    for each in (identity, identity.get(BASE_DATA)):
        if isinstance(each, Mapping) and "data_sha256" in each and not each.get("data_depends_on_seed"):
            return compared_sha256(each)
    return None
