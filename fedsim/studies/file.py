"""Checks the form of a study, given the content of its file. The settings of its runs are checked later."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from math import prod
from typing import Any, get_args

from fedsim.configuration.choices import GROUPS
from fedsim.configuration.included_studies import included_studies
from fedsim.configuration.inheritance import merged
from fedsim.configuration.overrides import MAX_MEMBERS, full_override
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.checks import check_bool, check_choice, check_int, check_number, parse_scalar, suggest
from fedsim.core.costs import limited_costs
from fedsim.core.directions import DIRECTIONS
from fedsim.core.errors import ConfigError
from fedsim.plots.curves import XAxis
from fedsim.plots.options import CurveOptions, check_options
from fedsim.report.choice import CRITERIA
from fedsim.report.figures import RATIOS
from fedsim.report.measures import COSTS
from fedsim.runs.grouping.cases import check_setting_label
from fedsim.runs.limits import BUDGETS
from fedsim.studies.claims import read_claims, with_fitting_claims
from fedsim.studies.limitations import read_limitations
from fedsim.studies.study import STUDY_KEYS, Grid, Method, Scenario, Study
from fedsim.studies.tuned_values import TunedValues
from fedsim.studies.values import plain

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
"""The keys that :mod:`fedsim.studies.imports` reads."""

FIRST_TUNING_SEED = 100


def default_tuning_seed(final_seeds: Iterable[int]) -> int:
    """Return the tuning seed of a new folder."""
    return max(FIRST_TUNING_SEED, max(final_seeds) + 1)


def read_study(content: Any, changes: Mapping[str, Any]) -> Study:
    """Return the study that a mapping describes.

    Args:
        content: the mapping, with the content of a base's file in place of its path.
        changes: values that replace shared settings, the budget, ``target``, ``scenarios``, ``vary``, the values of
            the varied setting, a key of ``tuning``, or with ``seed`` the final seeds.

    Raises:
        ConfigError: naming the wrong key.
    """
    content = _mapping("study", plain(content))
    stated = study = _study(content, changes)
    if (study.claims or study.title) and "claims" not in changes:
        while study.claims and "claims" not in content and isinstance(content["base"], Mapping):
            content = content["base"]
        with contextlib.suppress(ConfigError):  # a file may be complete only with the command line
            stated = _study({"base": content["base"]} if study.claims and "claims" not in content else content, {})
    return with_fitting_claims(study, stated)


def _study(content: Mapping[str, Any], changes: Mapping[str, Any]) -> Study:
    """Return :func:`read_study` without a check of whether the claims fit."""
    changes = {full_override(key): each for key, each in changes.items()}
    written, has_own_base = content, isinstance(content.get("base"), Mapping)
    if has_own_base and "vary" in changes:
        content = {**content, "vary": changes["vary"]}
    content = _on_base(content)
    extends_as_base = "tuning" not in written and not any(key.startswith("tuning.extend") for key in changes)
    _replace_sections(content, changes)
    tuning = _tuning(content.get("tuning"), changes)
    vary = _vary(content.get("vary"), changes)
    keeps_target = "target" not in changes
    _replace_seeds_and_target(content, changes)
    limits = {key: value for key in LIMITS if (value := changes.pop(key, None)) is not None}
    methods = _methods(content.get("methods"))
    seeds = _seeds("seeds", content.get("seeds", [0, 1, 2]))
    scenarios = {
        label: _scenario(label, each, vary, keeps_budget=not limits, keeps_target=keeps_target)
        for label, each in _mapping("scenarios", content.get("scenarios")).items()
    }
    budget = limits or content.get("budget")
    _check_varied_budget(budget, vary)
    layers = [*content["layers"], _settings("command line", changes)]
    study = Study(
        settings=merged(*layers),
        layers=layers,
        method_layers=content.get("method_layers", {}),
        replaced_methods=content.get("replaced_methods", ()),
        has_own_base=has_own_base,
        varied_by_base=content.get("varied_by_base", {}),
        inherited_labels=list(content.get("inherited_labels", ())),
        budget=_shared_budget(budget, vary, scenarios),
        methods=methods,
        seeds=seeds,
        tuning_seeds=_seeds("tuning.seeds", tuning.get("seeds", [default_tuning_seed(seeds)])),
        has_default_seed="seeds" not in tuning,
        by=check_choice("tuning.by", tuning.get("by", "final"), CRITERIA),
        has_default_tuning="by" not in tuning and tuning.get("metric") is None,
        targets=_targets(content.get("target")),
        metric=_metric(content.get("metric")),
        better=_better(content.get("better")),
        figure=_figure(content.get("figure")),
        scenarios=scenarios,
        vary=vary,
        chosen=_chosen(content.get("chosen"), [each.label for each in methods]),
        in_a_row=check_int("in_a_row", content.get("in_a_row", 1), minimum=1),
        tuning_metric=_metric(tuning.get("metric")),
        rank_by=check_choice("rank_by", content["rank_by"], (*COSTS, "late")) if content.get("rank_by") else "",
        title=_title(content.get("title")),
        claims=read_claims(content.get("claims")),
        limitations=read_limitations(content.get("limitations")),
        extend=_extend(tuning.get("extend", 0), () if extends_as_base else methods),
        prune=check_bool("tuning.prune", tuning.get("prune", False)),
        baseline=_baseline(content.get("baseline"), methods),
    )
    _check_size(study)
    _check_tuning(study)
    if "tuned" in content and not study.chosen:
        return replace(study, chosen=content["tuned"].for_cases_of(study))
    return study


def _replace_sections(content: dict[str, Any], changes: dict[str, Any]) -> None:
    """Apply the changes that remove or replace a key of the study as a whole. They are removed from ``changes``."""
    whole = ("scenarios", "vary", "in_a_row", "rank_by", "title", "claims", "limitations")
    for key in (*whole, "target"):
        if changes.pop(f"~{key}", ...) is not ...:
            content.pop(key, None)
    content |= {key: changes.pop(key) for key in whole if key in changes}


def _replace_seeds_and_target(content: dict[str, Any], changes: dict[str, Any]) -> None:
    """Move the final seeds and the targets from ``changes`` to the study, as lists."""
    for key, name in (("seed", "seeds"), ("seeds", "seeds"), ("target", "target")):
        if key in changes:
            value = changes.pop(key)
            content[name] = value if value is None or isinstance(value, list) else [value]


def check_base(content: Mapping[str, Any]) -> None:
    """Check the keys, settings and methods of a base. It may lack what other studies add, such as the budget."""
    _on_base({"base": plain(content)})


def _on_base(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return a study together with its ``base``, which is the content of a study, an included one's name, or None.

    Shared settings and those of each method are replaced one by one, and most other keys as a whole. The result also
    has ``layers``, ``method_layers`` and ``replaced_methods`` for :class:`Study`, and may have the base's ``tuned``.
    """
    content = _mapping("study", content, (*STUDY_KEYS, "base", *IMPORT_KEYS))
    name, settings = content.pop("base", None), _settings("settings", content.get("settings"))
    if name is None:
        return content | {"layers": [{}, settings]}
    base = _on_base(name if isinstance(name, Mapping) else _included(name))
    vary, old_vary = _vary(content.get("vary"), {}), _vary(base.get("vary"), {})
    scenarios = {
        label: _labelled(f"scenario {label}", label, each, "partition.alpha: 0.1")
        for label, each in _mapping("scenarios", base.get("scenarios")).items()
    }
    base |= {"title": None, "scenarios": scenarios, "layers": [*base["layers"], settings]}
    if "chosen" in base or "chosen" in content or "tuned" not in base:
        chosen = _chosen(base.pop("chosen", None), _mapping("methods", base.get("methods")))
        base["tuned"] = TunedValues({} if "chosen" in content else chosen, list(scenarios), old_vary)
    if content.get("budget") is not None or vary.keys() & LIMITS:
        for section in (base, *scenarios.values()):
            section.pop("budget", None)
    varied = set[str]()
    if isinstance(name, Mapping):  # with an included base, released studies rely on other rules
        varied = vary.keys() - old_vary.keys()
        _narrow_cases(base, content, old_vary, settings)
        _merge_labels(base, content)
        base["varied_by_base"] = old_vary
    _merge_methods(base, _mapping("methods", content.pop("methods", None)), varied)
    if "seeds" in base and isinstance(taken := _mapping("tuning", content.get("tuning")).get("seeds"), list):
        base["seeds"] = [each for each in _seeds("seeds", base["seeds"]) if each not in taken]
    return base | content


def _included(name: Any) -> dict[str, Any]:
    if name == "sites":
        raise ConfigError("base=sites: that study depends on your data; run it, then take base: runs/sites/chosen.yaml")
    files = included_studies()
    return read_settings(files[check_choice("base", str(name), [each for each in files if each != "sites"])])


def _narrow_cases(base: dict[str, Any], content: dict[str, Any], vary: Grid, settings: Mapping[str, Any]) -> None:
    """Leave out the scenarios of a base that a study sets to null, and its ``vary`` if the study fixes that setting."""
    if vary.keys() & {*settings, *_mapping("budget", content.get("budget"))}:
        del base["vary"]
    scenarios = _mapping("scenarios", content.get("scenarios"))
    if base["scenarios"] and None in scenarios.values():
        for label in [label for label, each in scenarios.items() if each is None]:
            check_choice("scenarios: the label to leave out", label, base["scenarios"])
        content["scenarios"] = {key: each for key, each in (base["scenarios"] | scenarios).items() if each is not None}


def _merge_labels(base: dict[str, Any], content: dict[str, Any]) -> None:
    """Keep the labels of a base in a study that has a ``figure`` of its own."""
    base["inherited_labels"] = labels = _figure(base.get("figure")).get("labels", {})
    if labels and (figure := _figure(content.get("figure"))):
        content["figure"] = figure | {"labels": labels | figure.get("labels", {})}


def _merge_methods(base: dict[str, Any], changes: Mapping[str, Any], varied: Collection[str]) -> None:
    """Change the methods of a base, and what refers to them. They lose their own values of the ``varied`` keys."""
    before = {label: _method(label, each) for label, each in _mapping("methods", base.get("methods")).items()}
    methods, layers, tuned = {}, {}, base["tuned"]
    for label, value in ({label: {} for label in before} | dict(changes)).items():
        old, new, values = before.get(label, Method(label, {}, {})), _method(label, value), tuned.of_method(label)
        if label in before and label in changes:
            base.setdefault("replaced_methods", []).append(replace(old, settings={**old.settings, **values}))
        if value is None:
            check_choice("methods: the label to leave out", label, before)
            tuned = tuned.without(label, values)
            continue
        first, *later = base.get("method_layers", {}).get(label, [old.settings])
        layers[label] = [{**first, **values}, *later, new.settings]
        # The rounds of a reference line are epochs, so it keeps its own values.
        freed = () if old.epochs else varied
        settings = {key: each for key, each in old.settings.items() if key not in freed}
        methods[label] = _changed(replace(old, settings=settings, grid=old.grid_without(freed)), new)
        tuned = tuned.without(label, [*freed, *new.settings, *new.grid_keys])
    if str(base.get("baseline")) in before.keys() - methods.keys():
        del base["baseline"]
    base |= {"methods": methods, "method_layers": layers, "tuned": tuned}


def _changed(old: Method, new: Method) -> dict[str, Any]:
    """Return a method as in a file. A new grid replaces an old value of its setting, and a new value an old grid."""
    settings = {key: each for key, each in old.settings.items() if not all(key in grid for grid in new.grids)}
    kept = replace(old, grid=old.grid_without(new.settings))
    grids = [{**inherited, **grid} for inherited in kept.grids for grid in new.grids]
    return {**merged(settings, new.settings), "grid": grids, "epochs": new.epochs or old.epochs}


def _mapping(where: str, value: Any, allowed: Collection[str] | None = None) -> dict[str, Any]:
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


def _settings(where: str, value: Any) -> dict[str, Any]:
    """Return settings by dotted key; ``local: {lr: 0.1}`` is ``local.lr: 0.1``."""
    pairs = []
    for key, each in _mapping(where, value).items():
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


def _labelled(where: str, label: str, value: Any, example: str) -> dict[str, Any]:
    """Check the label of a method or a scenario, and return its mapping."""
    if not label.strip() or not label.isprintable():
        raise ConfigError(f"{where}: a label must be one line of text")
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"{where}: {value}: must be a mapping of settings, such as {{{example}}}")
    return _mapping(where, value)


def _scenario(label: str, value: Any, vary: Collection[str], keeps_budget: bool, keeps_target: bool) -> Scenario:
    where = f"scenario {label}"
    content = _labelled(where, label, value, "partition.alpha: 0.1")
    budget, targets = content.pop("budget", None), content.pop("target", None)
    # Both forms are accepted, because the study itself has its settings under this key.
    pairs = [*_settings(where, content.pop("settings", None)).items(), *_settings(where, content).items()]
    _check_distinct(where, [key for key, _ in pairs])
    for key in vary:
        if key in dict(pairs) or (key in LIMITS and budget is not None):
            raise ConfigError(f"{where}: sets {key}, which vary sets, too; give it once")
    try:
        budget, targets = None if budget is None else _budget(budget), None if targets is None else _targets(targets)
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None
    return Scenario(dict(pairs), budget if keeps_budget else None, targets if keeps_target else None)


def _vary(value: Any, changes: dict[str, Any]) -> dict[str, list[Any]]:
    """Return the varied setting with its values. Values of the command line move here from ``changes``."""
    form = "one setting with a list of values, such as vary: {partition.alpha: [0.1, 1, 10]}"
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(f"vary={value}: must be {form}")
    given = _mapping("vary", value)
    vary = {key: given.pop(key) for key in LIMITS if key in given} | _settings("vary", given)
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
                _budget({key: each})
        vary[key] = values
    return vary


def _tuning(value: Any, changes: dict[str, Any]) -> dict[str, Any]:
    """Return the section ``tuning``. Values of the command line move here from ``changes``."""
    tuning = _mapping("tuning", value)
    for key in [key for key in changes if key.startswith("tuning.")]:
        name, new = key.removeprefix("tuning."), plain(changes.pop(key))
        if name.startswith("extend."):
            named = _settings("tuning.extend", old) if isinstance(old := tuning.get("extend"), Mapping) else {}
            name, new = "extend", named | {name.removeprefix("extend."): new}
        tuning[name] = new
    return _mapping("tuning", tuning, ("seeds", "by", "metric", "extend", "prune"))


def _extend(value: Any, methods: Iterable[Method]) -> int | dict[str, int]:
    """Return ``tuning.extend``: one count for all keys, or a count for each named key."""
    if not isinstance(value, Mapping):
        return check_int("tuning.extend", value, minimum=0)
    known = [key.lstrip("+") for method in methods for key in method.grid_keys]
    counts = {key.lstrip("+"): each for key, each in _settings("tuning.extend", value).items()}
    for key in counts:
        if known and key not in known:
            raise ConfigError(f"tuning.extend: {key}: is in no grid, {suggest(key, dict.fromkeys(known))}")
    return {key: check_int(f"tuning.extend.{key}", each, minimum=0) for key, each in counts.items()}


def _chosen(value: Any, labels: Collection[str]) -> dict[str, dict[str, dict[str, Any]]]:
    return {
        case: {
            label: _settings(f"chosen: {case}: {label}", each)
            for label, each in _mapping(f"chosen: {case}", methods, labels).items()
        }
        for case, methods in _mapping("chosen", value).items()
    }


def _title(value: Any) -> str:
    if isinstance(value, Mapping | list | tuple):
        raise ConfigError(f"title={value}: must be text; put it in quotation marks if it has a colon or a comma")
    return "" if value is None else " ".join(str(value).split())


def _targets(value: Any) -> list[float]:
    levels = value if isinstance(value, list) else [] if value is None else [value]
    return [check_number("target", parse_scalar(each)) for each in levels]


def _methods(value: Any) -> list[Method]:
    methods = [_method(label, each) for label, each in _mapping("methods", value).items()]
    if not methods:
        raise ConfigError("methods: must be given, such as methods: {FedAvg: {strategy: fedavg}}")
    return methods


def _method(label: str, value: Any) -> Method:
    where = f"method {label}"
    content = _labelled(where, label, value, "strategy: fedavg")
    grids, epochs = _grids(f"{where}: grid", content.pop("grid", None)), content.pop("epochs", None)
    settings = _settings(where, content)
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
    grids: list[Grid] = [_settings(where, each) for each in listed]
    for key, values in (pair for grid in grids for pair in grid.items()):
        if not isinstance(values, list) or not values:
            raise ConfigError(f"{where}: {key}={values}: must be a list of values, such as [0.01, 0.1]")
        _check_distinct(f"{where}: {key}", values)
    if sum(prod(map(len, grid.values())) for grid in grids) > MAX_MEMBERS:
        raise ConfigError(f"{where}: has more than {MAX_MEMBERS:,} combinations, give fewer values")
    return grids


def _budget(value: Any) -> dict[str, float]:
    budget = {key: each for key, each in _mapping("budget", value, LIMITS).items() if each is not None}
    if len(budget) != 1:
        given = f"has {' and '.join(budget)}, but " if budget else ""
        raise ConfigError(f"budget: {given}must have one of {', '.join(LIMITS)}, such as budget: {{time_limit: 300}}")
    return {
        key: check_int(f"budget.{key}", parse_scalar(each), minimum=1)
        if limited_costs()[key].is_whole
        else check_number(f"budget.{key}", parse_scalar(each), above=0)
        for key, each in budget.items()
    }


def _check_varied_budget(budget: Any, vary: Mapping[str, Any]) -> None:
    varied_limits = vary.keys() & LIMITS
    if varied_limits and (other := _mapping("budget", budget).keys() - varied_limits):
        raise ConfigError(f"budget: has {other.pop()}, but vary sets the budget; leave out one of them")


def _shared_budget(value: Any, vary: Mapping[str, Any], scenarios: Mapping[str, Scenario]) -> dict[str, float]:
    """Return the budget of the whole study, which may be missing if each case has its own."""
    has_budgets = vary.keys() & LIMITS or (scenarios and all(each.budget for each in scenarios.values()))
    if has_budgets and value is None:
        return {}
    return _budget(value)


def _metric(value: Any) -> str | None:
    return None if value is None else str(value)


def _better(value: Any) -> str | None:
    return None if value is None else check_choice("better", value, DIRECTIONS)


def _baseline(value: Any, methods: Iterable[Method]) -> str | None:
    """Return the label of the baseline; default: the first method that is no reference."""
    if value is None:
        return next((each.label for each in methods if not each.epochs), None)
    return check_choice("baseline", str(value), [each.label for each in methods])


def _figure(value: Any) -> dict[str, Any]:
    """Return the options of the figure."""
    figure = _mapping("figure", value, ("x", "labels", *CurveOptions.__annotations__))
    check_options({key: each for key, each in figure.items() if key not in ("x", "labels")})
    if "labels" in figure:
        labels = _mapping("figure.labels", figure["labels"])
        figure["labels"] = {key: check_setting_label(key, text) for key, text in labels.items()}
    if "x" in figure:
        axes = figure["x"] if isinstance(figure["x"], list) and figure["x"] else [figure["x"]]
        figure["x"] = [check_choice("figure.x", each, (*get_args(XAxis), RATIOS)) for each in axes]
    return figure


def _seeds(key: str, value: Any) -> list[int]:
    if not isinstance(value, list) or not value:
        raise ConfigError(f"{key}={value}: must be a list of seeds, such as [0, 1, 2]")
    seeds = [check_int(key, parse_scalar(each)) for each in value]
    _check_distinct(key, seeds)
    return seeds


def _check_size(study: Study) -> None:
    tuned = sum(len(each.points) for each in study.methods)
    count = max(1, len(study.scenarios)) * prod(map(len, study.vary.values()))
    if count > 1 and count * tuned > MAX_MEMBERS:
        raise ConfigError(f"study: has more than {MAX_MEMBERS:,} combinations of scenarios and values, give fewer")


def _check_tuning(study: Study) -> None:
    """Reject tuning whose choice would be favoured in the final runs, or that lacks its target."""
    if not any(len(each.points) > 1 for each in study.methods):
        return
    if both := sorted(set(study.seeds) & set(study.tuning_seeds)):
        raise ConfigError(
            f"tuning.seeds={list(study.tuning_seeds)}: {both[0]} is a final seed, too, on which the chosen settings "
            "would look too good; take other seeds"
        )
    targets = [study.targets if each.targets is None else each.targets for each in study.scenarios.values()]
    if study.by == "time" and study.tuning_metric is not None:
        raise ConfigError(f"tuning.metric={study.tuning_metric}: by=time needs the metric of the target; leave it out")
    if study.by == "time" and not all(targets or [study.targets]):
        raise ConfigError("tuning.by=time: needs a target, such as target: 0.7")
