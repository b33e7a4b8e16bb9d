"""Prepares a problem again with the user's own numbers, if its module fails for them as scaled images."""

from __future__ import annotations

from collections.abc import Callable

from fedsim.core.errors import ConfigError
from fedsim.data.dataset import Dataset
from fedsim.data.loading import unscaled_data
from fedsim.problems.given.options import ConvertedData
from fedsim.problems.given.origins import is_users_model
from fedsim.problems.scoring.label_settings import LabelSettings
from fedsim.problems.torch_modules.calls import TrialError


def converted_data(given: object, source: object, model: object) -> ConvertedData | None:
    """Return the argument ``data`` with the ``source`` made of it, if that was scaled as images for a user's model."""
    if source is not given and isinstance(source, Dataset) and source.moments and is_users_model(model):
        return ConvertedData(source, given)
    return None


def prepare_or_retry_unscaled(settings: LabelSettings, data: ConvertedData | None, prepare: Callable[[], None]) -> None:
    """Call ``prepare``. If it rejects data that were converted as images, set ``settings.data`` to unconverted ones.

    ``prepare`` is then called again.
    """
    try:
        prepare()
    except ConfigError as error:
        if data is None or data.converted is not settings.data or not _may_be_due_to_scaling(error, settings):
            raise
        settings.data = unscaled_data(data.given, settings.targets, "the model or the loss fails for them")
        try:
            prepare()
        except ConfigError as second:
            settings.data = data.converted
            if isinstance(second, TrialError):
                raise error from error.__cause__  # it names the conversions
            raise


def _may_be_due_to_scaling(error: ConfigError, settings: LabelSettings) -> bool:
    """Return whether the module has failed, or the run of ``initial`` has trained on unscaled inputs."""
    if isinstance(error, TrialError):
        return True
    return settings.given_encoding is not None and settings.given_encoding.scaling == "none"
