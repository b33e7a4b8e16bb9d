"""Converts between the ``Gradients`` of a supervised problem and the attributes that it had up to release 0.3.0."""

from __future__ import annotations

from typing import Any

from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.module_preparation import setting_against_layers

__all__: list[str] = []


def hashed_attributes(gradients: Gradients) -> dict[str, Any]:
    """Return what the hash of a user's problem covers in place of ``gradients``. Release 0.2.0 traced no class."""
    is_manual = gradients.manual is not None and gradients.trace is None
    return {"_flat": gradients.flat, "_backend": gradients.manual if is_manual else gradients.flat}


def unpickled_gradients(problem: Any) -> Gradients:
    """Remove the attributes that an earlier release has pickled with a prepared problem, and return them as one."""
    take, obstacle = vars(problem).pop, setting_against_layers(problem)
    flat, backend = take("_flat"), take("_backend", None)
    return Gradients(
        flat,
        problem.loss,
        () if obstacle else tuple(problem.train_x.shape[1:]),
        obstacle,
        take("_returns_outputs", True),
        take("_initialised_from_data", False),
        take("_trace", None),
        None if backend is flat else backend,
        take("_frozen", None),
        take("_features", None),
    )
