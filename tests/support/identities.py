"""Compares the identities of two runs."""

from __future__ import annotations

from fedsim.runs.provenance.ingredients import Difference, Identity, Ingredients
from fedsim.runs.results import Run


def differences(old: Identity, new: Identity) -> list[str]:
    """Return the differences between two identities, except those of configuration and data."""
    return Difference(Run(None, {}, dict(old)), Ingredients({}, new)).texts(is_prepared=True)
