"""Prepares a problem again with the user's own numbers, if its module fails for them as scaled images."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.data.loading import unscaled_data
from fedsim.problems.torch_modules.calls import TrialError


def prepare_or_retry_unscaled(problem: Any, prepare: Callable[[], None]) -> None:
    """Call ``prepare``. If it rejects data that were converted as images, call it again without that conversion."""
    converted, given = problem._unconverted_data or (None, None)
    try:
        prepare()
    except ConfigError as error:
        was_unscaled = problem.given_encoding is not None and problem.given_encoding.scaling == "none"  # by `initial`
        if converted is None or converted is not problem.data or not (isinstance(error, TrialError) or was_unscaled):
            raise
        problem.data = unscaled_data(given, problem.targets, "the model or the loss fails for them")
        try:
            prepare()
        except ConfigError as second:
            problem.data = converted
            if isinstance(second, TrialError):
                raise error from error.__cause__  # it names the conversions
            raise
    vars(problem).pop("_unconverted_data", None)  # workers need no second copy of the examples
