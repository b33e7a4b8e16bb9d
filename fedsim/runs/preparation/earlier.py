"""Recognises a resumed run of an earlier release, which goes on with the behaviour of that release."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.runs.grouping.corrections import began_in
from fedsim.runs.loading import load

__all__: list[str] = []


def began_before_0_4(resumed: Any) -> bool:
    """Return whether ``resumed`` is the directory of a run that a release before 0.4 began."""
    with suppress(FedsimError):  # a directory without a run is rejected later
        return isinstance(resumed, Path) and () < began_in(load(resumed)) < (0, 4)
    return False
