"""Tells whether the model and the data of a problem are fedsim's or the user's. Several defaults depend on it."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.core.user_code.introspection import is_fedsim
from fedsim.data.dataset import Dataset
from fedsim.data.files import Leaf, NpzFile
from fedsim.problems.models import Architectures, Logistic, Mlp


def is_users_model(model: object) -> bool:
    """Return whether the setting ``model`` is, or contains, a model that is not one of fedsim."""
    return not all(is_fedsim(type(each).__module__) for each in _models_in(model))


def are_users_arrays(source: object) -> bool:
    """Return whether the setting ``data`` brings arrays of the user, as opposed to a table or a packaged data set."""
    return isinstance(source, (Dataset, NpzFile, Leaf)) or not is_fedsim(type(source).__module__)


def has_model_of_rows(model: object, source: object) -> bool:
    """Return whether the user's arrays go to fedsim's ``Mlp`` or ``Logistic`` only."""
    return are_users_arrays(source) and all(type(each) in (Mlp, Logistic) for each in _models_in(model))


def _models_in(model: object) -> Sequence[object]:
    if isinstance(model, Architectures):
        return model.models
    return [model]
