"""Checks the form of a study, given the content of its file. The settings of its runs are checked later."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import prod
from typing import Any, get_args

from fedsim.configuration.choices import GROUPS
from fedsim.configuration.compose import MAX_MEMBERS
from fedsim.core.checks import check_choice, check_int, check_number, suggest
from fedsim.core.directions import DIRECTIONS
from fedsim.core.errors import ConfigError
from fedsim.plots.curves import XAxis
from fedsim.plots.options import CurveOptions, check_options
from fedsim.report.choice import CRITERIA
from fedsim.runs.limits import BUDGETS
from fedsim.studies.values import plain

STUDY_KEYS = ("settings", "budget", "seeds", "tuning", "target", "metric", "better", "baseline", "figure", "methods")

LIMITS = (*BUDGETS, "rounds")
"""The settings of which one is the budget."""

ELSEWHERE = {
    **dict.fromkeys(LIMITS, "all methods have the same limit; write it under budget"),
    "seed": "the study sets it; write seeds beside methods",
    "grid": "belongs to a method; write it under each label that is to be tuned",
    "target": "would stop runs before their budget; write it beside methods",
    **dict.fromkeys(("out", "overwrite", "hydra"), "is not part of a study; give it on the command line"),
}
"""Settings of a run that methods cannot have, with the reason."""

FIRST_TUNING_SEED = 100


@dataclass(frozen=True)
class Method:
    """One row of a study's table.

    Attributes:
        label: its name in tables and figures.
        settings: its own settings by dotted key, which take precedence over the shared ones.
        grid: the values to try, by dotted key.
        epochs: the budget of a reference line; None for other methods.
    """

    label: str
    settings: Mapping[str, Any]
    grid: Mapping[str, Sequence[Any]]
    epochs: int | None = None

    @property
    def points(self) -> list[dict[str, Any]]:
        """All combinations of the grid's values; without a grid one empty combination."""
        return [dict(zip(self.grid, values, strict=True)) for values in product(*self.grid.values())]

    @contextlib.contextmanager
    def named_in_errors(self) -> Iterator[None]:
        """Within the block, the message of a :class:`ConfigError` begins with the label."""
        try:
            yield
        except ConfigError as error:
            is_list = re.match(r"[\w.]+=\[.*\]: must be a (whole )?number", str(error))
            hint = "; to try several values, write the list under the method's grid" if is_list else ""
            raise ConfigError(f"method {self.label}: {error}{hint}") from None


@dataclass(frozen=True)
class Study:
    """The content of a study file; ``docs/how-to/compare.md`` describes it."""

    settings: Mapping[str, Any]
    budget: Mapping[str, float]
    methods: Sequence[Method]
    seeds: Sequence[int]
    tuning_seeds: Sequence[int]
    by: str
    targets: Sequence[float]
    metric: str | None
    better: str | None
    baseline: str | None
    figure: Mapping[str, Any]

    def with_values(self, chosen: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
        """Return the content of a file for this study, with the ``chosen`` values of each label in place of grids."""
        methods = {
            each.label: {**each.settings, **chosen[each.label], **({"epochs": each.epochs} if each.epochs else {})}
            for each in self.methods
            if each.label in chosen
        }
        baseline = self.baseline if self.baseline in methods else None
        values = (dict(self.settings), dict(self.budget), list(self.seeds), None, list(self.targets))
        content = zip(
            STUDY_KEYS, (*values, self.metric, self.better, baseline, dict(self.figure), methods), strict=True
        )
        return {key: value for key, value in content if value}


def read_study(content: Any, changes: Mapping[str, Any]) -> Study:
    """Return the study that a mapping describes.

    Args:
        content: the mapping.
        changes: values that replace shared settings, the budget, ``target``, or with ``seed`` the final seeds.

    Raises:
        ConfigError: naming the wrong key.
    """
    content, changes = _mapping("study", plain(content), STUDY_KEYS), dict(changes)
    for key, name in (("seed", "seeds"), ("seeds", "seeds"), ("target", "target")):
        if key in changes:
            value = changes.pop(key)
            content[name] = value if value is None or isinstance(value, list) else [value]
    limits = {key: changes.pop(key) for key in LIMITS if key in changes}
    limits = {key: value for key, value in limits.items() if value is not None}
    methods = [_method(label, each) for label, each in _mapping("methods", content.get("methods")).items()]
    if not methods:
        raise ConfigError("methods: must be given, such as methods: {FedAvg: {strategy: fedavg}}")
    seeds = _seeds("seeds", content.get("seeds", [0, 1, 2]))
    tuning = _mapping("tuning", content.get("tuning"), ("seeds", "by"))
    target, metric, better = (content.get(key) for key in ("target", "metric", "better"))
    levels = target if isinstance(target, list) else [] if target is None else [target]
    study = Study(
        settings=_settings("settings", content.get("settings")) | _settings("command line", changes),
        budget=_budget(limits or content.get("budget")),
        methods=methods,
        seeds=seeds,
        tuning_seeds=_seeds("tuning.seeds", tuning.get("seeds", [max(FIRST_TUNING_SEED, max(seeds) + 1)])),
        by=check_choice("tuning.by", tuning.get("by", "final"), CRITERIA),
        targets=[check_number("target", each) for each in levels],
        metric=None if metric is None else str(metric),
        better=None if better is None else check_choice("better", better, DIRECTIONS),
        baseline=next((each.label for each in methods if not each.epochs), None),
        figure=_figure(content.get("figure")),
    )
    if content.get("baseline") is not None:
        labels = [each.label for each in methods]
        study = replace(study, baseline=check_choice("baseline", str(content["baseline"]), labels))
    _check_tuning(study)
    return study


def _mapping(where: str, value: Any, allowed: Collection[str] | None = None) -> dict[str, Any]:
    """Require a mapping, or None for an empty one, with keys in ``allowed``."""
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"{where}={value}: must be a mapping, with lines such as `key: value`")
    _check_distinct(where, map(str, value or {}))
    for key in value or {}:
        if allowed is not None and key not in allowed:
            raise ConfigError(f"{where}: has the unknown key {key}, {suggest(str(key), allowed)}")
    return {str(key): each for key, each in (value or {}).items()}


def _check_distinct(where: str, values: Iterable[Any]) -> None:
    for value, count in Counter(map(str, values)).items():
        if count > 1:
            raise ConfigError(f"{where}: has {value} twice; give it once")


def _settings(where: str, value: Any) -> dict[str, Any]:
    """Return settings by dotted key; ``local: {lr: 0.1}`` is ``local.lr: 0.1``."""
    pairs = []
    for key, each in _mapping(where, value).items():
        is_section = key in GROUPS and isinstance(each, Mapping)
        pairs += [(f"{key}.{name}", inner) for name, inner in each.items()] if is_section else [(key, each)]
    _check_distinct(where, [key for key, _ in pairs])
    for key, each in pairs:
        if reason := ELSEWHERE.get(re.split("[./]", key.lstrip("+"))[0]):
            raise ConfigError(f"{where}: {key}={each}: {reason}")
        if not re.fullmatch(r"\+{0,2}[A-Za-z_][\w-]*(\.[\w-]+)*", key, re.ASCII):
            raise ConfigError(f"{where}: {key}: is not the key of a setting, such as local.lr")
    return dict(pairs)


def _method(label: str, value: Any) -> Method:
    where = f"method {label}"
    if not label.strip() or not label.isprintable():
        raise ConfigError(f"{where}: a label must be one line of text")
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"{where}: {value}: must be a mapping of settings, such as {{strategy: fedavg}}")
    content = _mapping(where, value)
    grid, epochs = _settings(f"{where}: grid", content.pop("grid", None)), content.pop("epochs", None)
    settings = _settings(where, content)
    for key, values in grid.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(f"{where}: grid: {key}={values}: must be a list of values, such as [0.01, 0.1]")
        if key in settings:
            raise ConfigError(f"{where}: {key} is in its settings and in its grid; give it once")
        _check_distinct(f"{where}: grid: {key}", values)
    if prod(map(len, grid.values())) > MAX_MEMBERS:
        raise ConfigError(f"{where}: grid: has more than {MAX_MEMBERS:,} combinations, give fewer values")
    return Method(label, settings, grid, None if epochs is None else check_int(f"{where}: epochs", epochs, minimum=1))


def _budget(value: Any) -> dict[str, float]:
    budget = {key: each for key, each in _mapping("budget", value, LIMITS).items() if each is not None}
    if len(budget) != 1:
        given = f"has {' and '.join(budget)}, but " if budget else ""
        raise ConfigError(f"budget: {given}must have one of {', '.join(LIMITS)}, such as budget: {{time_limit: 300}}")
    return {
        key: check_number(f"budget.{key}", each, above=0)
        if key in ("time_limit", "joules")
        else check_int(f"budget.{key}", each, minimum=1)
        for key, each in budget.items()
    }


def _figure(value: Any) -> dict[str, Any]:
    figure = _mapping("figure", value, ("x", *CurveOptions.__annotations__))
    check_options({key: each for key, each in figure.items() if key != "x"})
    if "x" in figure:
        axes = figure["x"] if isinstance(figure["x"], list) and figure["x"] else [figure["x"]]
        figure["x"] = [check_choice("figure.x", each, get_args(XAxis)) for each in axes]
    return figure


def _seeds(key: str, value: Any) -> list[int]:
    if not isinstance(value, list) or not value:
        raise ConfigError(f"{key}={value}: must be a list of seeds, such as [0, 1, 2]")
    seeds = [check_int(key, each) for each in value]
    _check_distinct(key, seeds)
    return seeds


def _check_tuning(study: Study) -> None:
    """Reject tuning whose choice would be favoured in the final runs, or that lacks its target."""
    if not any(len(each.points) > 1 for each in study.methods):
        return
    if both := sorted(set(study.seeds) & set(study.tuning_seeds)):
        raise ConfigError(
            f"tuning.seeds={list(study.tuning_seeds)}: {both[0]} is a final seed, too, on which the chosen settings "
            "would look too good; take other seeds"
        )
    if study.by == "time" and not study.targets:
        raise ConfigError("tuning.by=time: needs a target, such as target: 0.7")
