"""Completes the included study ``sites`` with what the user's table decides: the sites, the metric and the split."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import Composer
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.errors import ConfigError
from fedsim.data.dataset import Dataset
from fedsim.data.loading import load_and_hash
from fedsim.data.sites import Sites
from fedsim.data.tables.reading.folders import find_files
from fedsim.problems.supervised import Supervised
from fedsim.studies.definition.study import Study
from fedsim.studies.definition.trust import WaryComposer
from fedsim.studies.definition.values import value_text

SITE = re.compile(r"(study[ _-]?)?(site|hospital|cent(er|re)|clinic|institution)([ _-]?(id|name|code))?", re.I)
"""The names of a column with the site of each row."""


def for_the_data(study: Study, given: Mapping[str, Any], trust: bool) -> tuple[Study, list[str]]:
    """Return the completed study, and warnings for its report. The settings ``given`` by the user stay as they are.

    Raises:
        ConfigError: if the table cannot be read, or has fewer than two sites.
    """
    settings, composer = dict(study.settings), Composer() if trust else WaryComposer()
    if settings.get("data.path") is None:
        raise ConfigError(
            "sites: needs your data: fedsim compare sites data.path=FOLDER data.label=COLUMN, with a file for each site"
        )
    files = find_files(str(settings["data.path"]), settings.get("data.client") == "file")
    reasons = {
        "the test files are used as they are": files.test,
        "the latest rows are for testing (data.time)": settings.get("data.time") is not None,
        "data.test_share asks for one split": settings.get("data.test_share") is not None,
    }
    warnings = []
    if "data.folds" not in given and (reason := next((text for text, holds in reasons.items() if holds), None)):
        settings.pop("data.folds", None)
        warnings.append(f"there are no folds, because {reason}; fewer rows are tested, so the intervals are wider")
    problem, data = _loaded(settings, composer)
    if _count(data) < 2 and "data.client" not in given:
        columns = [each["name"] for each in data.encoding.inputs.get("columns", ()) if SITE.fullmatch(each["name"])]
        if len(columns) == 1:
            settings["data.client"] = columns[0]
            problem, data = _loaded(settings, composer)
    if (count := _count(data)) < 2:
        raise ConfigError(
            f"{data.name}: has one site to train on; give a folder with a file for each site, or the column with the "
            "sites as data.client"
        )
    own: dict[str, Any] = {"clients": count, "cohort": settings.get("clients", count)}
    metric = _first_metric(problem)
    if data.targets == "classes" and data.classes == 2 and "problem.metrics" not in given:
        metric, own["problem.metrics"] = "auc", ["auc", "accuracy"]
    if data.targets == "numbers":
        own["problem.scale_targets"] = True
    if "local.lr" not in given and (stable := _stable_rate(data)) < settings.get("local.lr", 0):
        settings["local.lr"] = stable
    return replace(study, settings=settings | own | settings, metric=metric), warnings


def _loaded(settings: Mapping[str, Any], composer: Composer) -> tuple[Supervised, Dataset]:
    keys = [key for key in settings if key.lstrip("+").partition(".")[0] in ("data", "problem", "partition", "model")]
    config = composer([f"{key}={value_text(settings[key])}" for key in keys])
    problem = Assembly(resolved(config), choice_names(config.hydra)).problem
    if not isinstance(problem, Supervised):
        raise ConfigError(f"problem={settings.get('problem')}: the study sites needs classification or regression")
    return problem, load_and_hash(problem.data, problem.targets)[0]


def _first_metric(problem: Supervised) -> str | None:
    """Return the first metric; None for the runs' main metric, because a user's function may return a mapping."""
    for name, measure in problem.measures().items():
        if name != "loss":
            return name if measure.is_named else None
    return "loss"


def _stable_rate(data: Dataset) -> float:
    """Return a learning rate at which a linear model converges at each site, also with many correlated columns."""
    x, sites = data.train_x, data.train_ids
    if not (isinstance(x, Tensor) and x.ndim == 2 and sites is not None):
        return math.inf
    of_sites = (x[sites == site].float() for site in set(sites.tolist()))
    largest = 1 + max(float(torch.linalg.matrix_norm(rows, 2)) ** 2 / len(rows) for rows in of_sites)  # 1 for the bias
    # The second derivative of the squared error is 2, of Cox's loss about 1, and of the cross-entropy at most 0.5.
    curvature = {"numbers": 2, "survival": 1}.get(data.targets, 0.5)
    return float(f"{1 / (largest * curvature):.1g}")


def _count(data: Dataset) -> int:
    sites = Sites.of(data)
    return 0 if sites is None else len(sites.names) - len(sites.held_out)
