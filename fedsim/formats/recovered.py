"""Computes again what releases 0.1 and 0.2 have not saved with a run: its encoding, and the privacy that it spent."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.communication.privacy import Releases, composed_epsilon, epsilon
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.encoding import EARLIER
from fedsim.data.loading import as_source
from fedsim.data.partitions import Iid
from fedsim.problems.classification import Classification, Regression
from fedsim.problems.convex import LogisticRegression
from fedsim.problems.pretrained.recorded import at_image_size, at_rules, rules_of
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.runs.guarantee import Guarantee
from fedsim.runs.trained.saved_encoding import Saved, saved_of
from fedsim.runs.trained.stored_parts import build_part, section_of
from fedsim.runs.trained.trained_model import _seed, is_parity
from fedsim.runs.trust import is_foreign


class _OneClient(Iid):
    """A partition that may be used with any data; fedsim's own reject data that name their clients."""


def saved_from_data(
    config: Mapping[str, Any], manifest: Mapping[str, Any], model: Any, data: Any, trust: bool, where: str
) -> Saved:
    """Find the encoding of a run of an earlier release, by reading its training data as that release did.

    ``data`` are these data, or their path if they have moved; None for those that the configuration names.

    Raises:
        ConfigError: if the data cannot be found, or are others.
    """
    remedy = "pass its training data by --data PATH (in Python: data=)"
    section, settings = dict(section_of(config, "data")), section_of(config, "problem")
    targets = settings.get("targets") or ("numbers" if "Regression" in str(settings.get("_target_")) else "classes")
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
    source, partition = as_source(data, targets), _OneClient()
    if is_parity(config):
        problem: Classification | Regression | LogisticRegression = LogisticRegression(source, partition)
    else:
        kind = Regression if targets in Regression.allowed_targets else Classification
        loss = "binary" if settings.get("loss") == "binary" else None
        problem = kind(source, model, partition, targets, loss, validation=0)
    problem.given_encoding = EARLIER
    with at_image_size(model, ()), at_rules(model, rules_of(ModelInterface())):
        problem.prepare(1, Randomness(_seed(config)))
    if manifest.get("data_sha256") not in (None, problem.data_sha256()):
        raise ConfigError(f"{where}: has saved no encoding, and was trained on other data than these; {remedy}")
    saved = saved_of(problem)
    assert saved is not None
    is_personal = settings.get("private", "none") != "none" or settings.get("buffers") == "local"
    changes = {"is_personal": is_personal, "has_user_loss": isinstance(settings.get("loss"), Mapping)}
    return saved._replace(interface=saved.interface and replace(saved.interface, **changes))  # type: ignore[arg-type]


def releases_of(run: Any, guarantee: Guarantee) -> Releases:
    """Return the releases that give the epsilon of a run of fedsim 0.2, which has not recorded them."""
    noise = guarantee.noise_multiplier / (2 if guarantee.neighbours == "replace" else 1)
    low, high = 0, 2**40
    while low < high:
        middle = (low + high) // 2
        is_less = epsilon(middle, noise, guarantee.delta) < guarantee.epsilon * (1 - 1e-9)
        low, high = (middle + 1, high) if is_less else (low, middle)
    rate = min(1.0, run.config["cohort"] / max(1, int(np.count_nonzero(run.clients["samples"]))))
    for releases in (Releases(low, noise, 1.0), Releases(run.summary["version"], noise, rate)):
        if math.isclose(composed_epsilon([releases], guarantee.delta), guarantee.epsilon, rel_tol=1e-9):
            return releases
    raise ValueError("no releases give this epsilon")
