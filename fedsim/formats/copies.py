"""Upgrades a copy of a run's ``config.yaml``. It has no manifest beside it that would state its format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.formats.from_0 import from_0
from fedsim.formats.renamed import with_todays_names
from fedsim.formats.upgrade import upgrade_settings

# Each command has stored the class of its checkpoints, and no user writes it. Its path tells these formats apart.
_OF_FORMAT_0 = "fedsim.checkpoint.CheckpointSchedule"
_OF_FORMATS_1_AND_2 = "fedsim.runs.checkpoint.CheckpointSchedule"


def upgrade_copy(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of an experiment with today's names of classes.

    A copy from format 2 or earlier also gets today's keys, and the old defaults of the settings that it lacks.
    """
    checkpoint = settings.get("checkpoint")
    stored_class = checkpoint.get("_target_") if isinstance(checkpoint, Mapping) else None
    if stored_class == _OF_FORMAT_0:
        settings, _ = from_0(settings, {"choices": {}})
    if stored_class in (_OF_FORMAT_0, _OF_FORMATS_1_AND_2):
        return upgrade_settings(settings, stored_format=2)
    return dict(with_todays_names(settings))
