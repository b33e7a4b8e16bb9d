"""Reads and checks the single keys of a study, such as its settings, methods and budget."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from math import prod
from typing import Any, get_args

from fedsim.configuration.choices import GROUPS
from fedsim.configuration.overrides import MAX_MEMBERS, full_override
from fedsim.core.checks import check_choice, check_int, check_number, parse_scalar, reject_truth_value, suggest
from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import limited_costs
from fedsim.plots.curves import XAxis
from fedsim.plots.options import CurveOptions, check_options
from fedsim.report.writing.figures import RATIOS
from fedsim.runs.grouping.cases import check_setting_label
from fedsim.runs.limits import BUDGETS
from fedsim.studies.definition.study import Grid, Method, Scenario
from fedsim.studies.definition.values import plain

LIMITS = (*BUDGETS, "rounds")
"""The settings of which one is the budget."""

ELSEWHERE = {
    **dict.fromkeys(LIMITS, "all methods have the same limit; write it under budget"),
    "seed": "the study sets it; write seeds beside methods",
    "group": "the labels of the methods name the groups; leave it out",
    "grid": "belongs to a method; write it under each label that is to be tuned",
    **dict.fromkeys(
        ("scenarios", "vary", "seeds", "methods", "metric", "tuning"),
        "belongs to the whole study; write it beside budget",
    ),
    "target": "would stop runs before their budget; write it beside methods",
    **dict.fromkeys(
        ("out", "overwrite", "hydra"),
        "is not part of a study; give it on the command line, or as an override to fedsim.compare",
    ),
}
"""Settings of a run that methods cannot have, with the reason."""

IMPORT_KEYS = ("classes", "python_path")
"""The keys that :mod:`fedsim.studies.definition.imports` reads."""


def as_mapping(where: str, value: Any, allowed: Collection[str] | None = None) -> dict[str, Any]:
    """Require a mapping, or None for an empty one, with keys in ``allowed``."""
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"{where}={value}: must be a mapping, with lines such as `key: value`")
    _check_distinct(where, map(str, value or {}))
    for key, each in (value or {}).items():
        if allowed is not None and key not in allowed:
            section, _, inner = str(key).partition(".")
            if section in allowed:  # as on the command line
                raise ConfigError(f"{where}: has the unknown key {key}; write {section}: {{{inner}: {each}}}")
            raise ConfigError(f"{where}: has the unknown key {key}, {suggest(str(key), allowed)}")
    return {str(key): each for key, each in (value or {}).items()}


def _check_distinct(where: str, values: Iterable[Any]) -> None:
    for value, count in Counter(map(str, values)).items():
        if count > 1:
            raise ConfigError(f"{where}: has {value} twice; give it once")


def flat_settings(where: str, value: Any) -> dict[str, Any]:
    """Return settings by dotted key; ``local: {lr: 0.1}`` is ``local.lr: 0.1``."""
    pairs = []
    for key, each in as_mapping(where, value).items():
        is_section = key in GROUPS and isinstance(each, Mapping)
        pairs += [(f"{key}.{name}", inner) for name, inner in each.items()] if is_section else [(key, each)]
    pairs = [(full_override(re.sub(r"^(\w+\.)~", r"~\1", key)), each) for key, each in pairs]
    _check_distinct(where, [key.removeprefix("~") for key, _ in pairs])
    for key, each in pairs:
        if key.startswith("~") and each is not None:
            raise ConfigError(f"{where}: {key}={each}: removes a setting; leave out the value")
        if reason := ELSEWHERE.get(re.split("[./]", key.lstrip("+~"))[0]):
            raise ConfigError(f"{where}: {key if key.startswith('~') else f'{key}={each}'}: {reason}")
        if not re.fullmatch(r"(~|\+{0,2})[A-Za-z_][\w-]*(\.[\w-]+)*", key, re.ASCII):
            raise ConfigError(f"{where}: {key}: is not the key of a setting, such as local.lr")
    return dict(pairs)


def read_labelled(where: str, label: str, value: Any, example: str) -> dict[str, Any]:
    """Check the label of a method or a scenario, and return its mapping."""
    if not label.strip() or not label.isprintable():
        raise ConfigError(f"{where}: a label must be one line of text")
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"{where}: {value}: must be a mapping of settings, such as {{{example}}}")
    return as_mapping(where, value)


def read_scenario(label: str, value: Any, vary: Collection[str], keeps_budget: bool, keeps_target: bool) -> Scenario:
    """Return a scenario. It loses its own budget or target where the command line replaces it."""
    where = f"scenario {label}"
    content = read_labelled(where, label, value, "partition.alpha: 0.1")
    budget, targets = content.pop("budget", None), content.pop("target", None)
    # Both forms are accepted, because the study itself has its settings under this key.
    pairs = [*flat_settings(where, content.pop("settings", None)).items(), *flat_settings(where, content).items()]
    _check_distinct(where, [key for key, _ in pairs])
    for key in vary:
        if key in dict(pairs) or (key in LIMITS and budget is not None):
            raise ConfigError(f"{where}: sets {key}, which vary sets, too; give it once")
    try:
        budget, targets = (
            None if budget is None else read_budget(budget),
            None if targets is None else read_targets(targets),
        )
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None
    return Scenario(dict(pairs), budget if keeps_budget else None, targets if keeps_target else None)


def read_vary(value: Any, changes: dict[str, Any]) -> dict[str, list[Any]]:
    """Return the varied setting with its values. Values of the command line move here from ``changes``."""
    form = "one setting with a list of values, such as vary: {partition.alpha: [0.1, 1, 10]}"
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"vary={value}: must be {form}")
    given = as_mapping("vary", value)
    vary = {key: given.pop(key) for key in LIMITS if key in given} | flat_settings("vary", given)
    if len(vary) > 1:
        raise ConfigError(f"vary: has {' and '.join(vary)}, but must be {form}; write other settings as scenarios")
    for key, each in changes.items():
        if isinstance(each, tuple) and key not in vary:
            raise ConfigError(
                f"{key}={','.join(map(str, each))}: must be one value; write several into a grid, or under vary"
            )
    for key, values in vary.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(f"vary: {key}={values}: must be {form}")
        if key in changes:
            values = list(new) if isinstance(new := changes.pop(key), tuple) else [new]
        _check_distinct(f"vary: {key}", [float(each) if type(each) is int else each for each in values])
        if key in LIMITS:
            for each in values:
                read_budget({key: each})
        vary[key] = values
    return vary


def read_tuning(value: Any, changes: dict[str, Any]) -> dict[str, Any]:
    """Return the section ``tuning``. Values of the command line move here from ``changes``."""
    tuning = as_mapping("tuning", value)
    for key in [key for key in changes if key.startswith("tuning.")]:
        name, new = key.removeprefix("tuning."), plain(changes.pop(key))
        if name.startswith("extend."):
            named = flat_settings("tuning.extend", old) if isinstance(old := tuning.get("extend"), Mapping) else {}
            name, new = "extend", named | {name.removeprefix("extend."): new}
        tuning[name] = new
    return as_mapping("tuning", tuning, ("seeds", "by", "metric", "extend", "prune"))


def read_extend(value: Any, methods: Iterable[Method]) -> int | dict[str, int]:
    """Return ``tuning.extend``: one count for all keys, or a count for each named key."""
    if not isinstance(value, Mapping):
        return check_int("tuning.extend", value, minimum=0)
    known = [key.lstrip("+") for method in methods for key in method.grid_keys]
    counts = {key.lstrip("+"): each for key, each in flat_settings("tuning.extend", value).items()}
    for key in counts:
        if known and key not in known:
            raise ConfigError(f"tuning.extend: {key}: is in no grid, {suggest(key, dict.fromkeys(known))}")
    return {key: check_int(f"tuning.extend.{key}", each, minimum=0) for key, each in counts.items()}


def read_chosen(value: Any, labels: Collection[str]) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the section ``chosen``: settings by case and method. ``labels`` are those of the study's methods."""
    return {
        case: {
            label: flat_settings(f"chosen: {case}: {label}", each)
            for label, each in as_mapping(f"chosen: {case}", methods, labels).items()
        }
        for case, methods in as_mapping("chosen", value).items()
    }


def read_title(value: Any) -> str:
    """Return the title on one line; empty without one."""
    reject_truth_value("title", value)
    if isinstance(value, Mapping | list | tuple):
        raise ConfigError(f"title={value}: must be text; put it in quotation marks if it has a colon or a comma")
    return "" if value is None else " ".join(str(value).split())


def read_targets(value: Any) -> list[float]:
    """Return the levels of ``target``, which is a number, a list or None."""
    levels = value if isinstance(value, list) else [] if value is None else [value]
    return [check_number("target", parse_scalar(each)) for each in levels]


def read_methods(value: Any, required: bool = False) -> dict[str, Method]:
    """Return the methods by label; at least one if they are ``required``."""
    methods = {label: read_method(label, each) for label, each in as_mapping("methods", value).items()}
    if required and not methods:
        raise ConfigError("methods: must be given, such as methods: {FedAvg: {strategy: fedavg}}")
    return methods


def read_method(label: str, value: Any) -> Method:
    """Return a method with its settings and grids."""
    where = f"method {label}"
    content = read_labelled(where, label, value, "strategy: fedavg")
    grids, epochs = _grids(f"{where}: grid", content.pop("grid", None)), content.pop("epochs", None)
    settings = flat_settings(where, content)
    for key in settings:
        if all(key in grid for grid in grids):
            raise ConfigError(f"{where}: {key} is in its settings and in its grid; give it once")
    epochs = None if epochs is None else check_int(f"{where}: epochs", epochs, minimum=1)
    return Method(label, settings, grids[0] if len(grids) == 1 else grids, epochs)


def _grids(where: str, value: Any) -> list[Grid]:
    """Return the grids of a method, given one or a list of them."""
    listed = value if isinstance(value, list) else [value]
    if isinstance(value, list) and not (value and all(isinstance(each, Mapping) for each in value)):
        raise ConfigError(f"{where}={value}: must be a mapping such as {{local.lr: [0.01, 0.1]}}, or a list of them")
    grids: list[Grid] = [flat_settings(where, each) for each in listed]
    for key, values in (pair for grid in grids for pair in grid.items()):
        if not isinstance(values, list) or not values:
            raise ConfigError(f"{where}: {key}={values}: must be a list of values, such as [0.01, 0.1]")
        _check_distinct(f"{where}: {key}", values)
    if sum(prod(map(len, grid.values())) for grid in grids) > MAX_MEMBERS:
        raise ConfigError(f"{where}: has more than {MAX_MEMBERS:,} combinations, give fewer values")
    return grids


def read_budget(value: Any) -> dict[str, float]:
    """Return the one limit of a budget, by its key."""
    budget = {key: each for key, each in as_mapping("budget", value, LIMITS).items() if each is not None}
    if len(budget) != 1:
        given = f"has {' and '.join(budget)}, but " if budget else ""
        raise ConfigError(f"budget: {given}must have one of {', '.join(LIMITS)}, such as budget: {{time_limit: 300}}")
    return {
        key: check_int(f"budget.{key}", parse_scalar(each), minimum=1)
        if limited_costs()[key].is_whole
        else check_number(f"budget.{key}", parse_scalar(each), above=0)
        for key, each in budget.items()
    }


def check_varied_budget(budget: Any, vary: Mapping[str, Any]) -> None:
    """Reject a budget with a different limit than the one that ``vary`` sets."""
    varied_limits = vary.keys() & LIMITS
    if varied_limits and (other := as_mapping("budget", budget).keys() - varied_limits):
        raise ConfigError(f"budget: has {other.pop()}, but vary sets the budget; leave out one of them")


def read_shared_budget(value: Any, vary: Mapping[str, Any], scenarios: Mapping[str, Scenario]) -> dict[str, float]:
    """Return the budget of the whole study, which may be missing if each case has its own."""
    has_budgets = vary.keys() & LIMITS or (scenarios and all(each.budget for each in scenarios.values()))
    if has_budgets and value is None:
        return {}
    return read_budget(value)


def read_baseline(value: Any, methods: Iterable[Method]) -> str | None:
    """Return the label of the baseline; default: the first method that is no reference."""
    if value is None:
        return next((each.label for each in methods if not each.epochs), None)
    reject_truth_value("baseline", value)
    return check_choice("baseline", str(value), [each.label for each in methods])


def read_figure(value: Any) -> dict[str, Any]:
    """Return the options of the figure."""
    figure = as_mapping("figure", value, ("x", "labels", *CurveOptions.__annotations__))
    check_options({key: each for key, each in figure.items() if key not in ("x", "labels")})
    if "labels" in figure:
        labels = as_mapping("figure.labels", figure["labels"])
        words = {"True": "true", "False": "false", "None": "null"}  # as the values of vary are written
        figure["labels"] = {words.get(key, key): check_setting_label(key, text) for key, text in labels.items()}
    if "x" in figure:
        axes = figure["x"] if isinstance(figure["x"], list) and figure["x"] else [figure["x"]]
        figure["x"] = [check_choice("figure.x", each, (*get_args(XAxis), RATIOS)) for each in axes]
    return figure


def check_count(key: str, values: Any) -> None:
    """Reject a list or a range with more values than a sweep may have runs."""
    if isinstance(values, list | range) and values[MAX_MEMBERS:]:
        raise ConfigError(f"{key}: has more than {MAX_MEMBERS:,} values, give fewer")


def read_seeds(key: str, value: Any) -> list[int]:
    """Return a list of distinct seeds. ``key`` names it in errors."""
    if not isinstance(value, list) or not value:
        raise ConfigError(f"{key}={value}: must be a list of seeds, such as [0, 1, 2]")
    check_count(key, value)
    seeds = [check_int(key, parse_scalar(each)) for each in value]
    _check_distinct(key, seeds)
    return seeds
