"""Fits the encoding of a run of format 0 or 1 again, because these have no ``encoding.json``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid
from fedsim.data.preprocessing.fitting import Fit, fitting
from fedsim.formats.data_of_1 import as_read_by_1
from fedsim.problems.classification import Classification, Regression
from fedsim.problems.convex import LogisticRegression
from fedsim.problems.preparing.recorded_model import at_image_size
from fedsim.runs.trained.saved_encoding import Saved, saved_of
from fedsim.runs.trained.stored_parts import build_part, section_of
from fedsim.runs.trained.trained_model import _seed, is_parity
from fedsim.runs.trust import is_foreign


class _OneClient(Iid):
    """A partition that may be used with any data; fedsim's own reject data that name their clients."""


def saved_from_data(
    config: Mapping[str, Any], manifest: Mapping[str, Any], model: Any, data: Any, trust: bool, where: str
) -> Saved:
    """Find the encoding of a run, by reading its training data as fedsim 0.1.0 did.

    ``data`` are these data, or their path if they have moved; None for those that the configuration names.

    Raises:
        ConfigError: if the data cannot be found, or are others.
    """
    remedy = "pass its training data by --data PATH (in Python: data=)"
    section, settings = dict(section_of(config, "data")), section_of(config, "problem")
    targets = settings.get("targets") or (
        "numbers" if str(settings.get("_target_")).endswith(".Regression") else "classes"
    )
    if data is None or isinstance(data, (str, Path)):
        if str(section.get("_target_")).endswith(".Dataset"):
            raise ConfigError(f"{where}: has saved no encoding; pass its training data: run.predict(inputs, data=DATA)")
        if is_foreign(section) and not trust:
            raise ConfigError(
                f"{where}: has saved no encoding, and its data are not part of fedsim ({section.get('_target_')}); if "
                "you trust this code, add --trust (in Python: trust=True)"
            )
        try:
            data = build_part(section if data is None else {**section, "path": str(data)}, "data")
        except ConfigError as error:
            raise ConfigError(f"{where}: has saved no encoding, so {remedy} ({error})") from None
    source, partition = as_read_by_1(data, targets), _OneClient()
    if is_parity(config):
        problem: Classification | Regression | LogisticRegression = LogisticRegression(source, partition)
    else:
        kind = Regression if targets in Regression.allowed_targets else Classification
        loss = "binary" if settings.get("loss") == "binary" else None
        problem = kind(source, model, partition, targets, loss, validation=0, scale_targets=False)
    problem.check_data(False)
    with at_image_size(model, ()), fitting(Fit(scales_features=False, is_new=False)):
        problem.prepare(1, Randomness(_seed(config)))
    if manifest.get("data_sha256") not in (None, problem.data_sha256()):
        raise ConfigError(f"{where}: has saved no encoding, and was trained on other data than these; {remedy}")
    saved = saved_of(problem)
    assert saved is not None
    is_personal = settings.get("private", "none") != "none" or settings.get("buffers") == "local"
    changes = {"is_personal": is_personal, "has_user_loss": isinstance(settings.get("loss"), Mapping)}
    return saved._replace(interface=saved.interface and replace(saved.interface, **changes))  # type: ignore[arg-type]
