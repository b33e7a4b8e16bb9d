"""Checks the form of a study, given the content of its file. The settings of its runs are checked later."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import Any

from fedsim.configuration.inheritance import merged
from fedsim.configuration.overrides import MAX_MEMBERS, full_override
from fedsim.core.checks import check_bool, check_choice, check_int
from fedsim.core.errors import ConfigError
from fedsim.core.records.directions import DIRECTIONS
from fedsim.report.computed.choice import CRITERIA, NEED_TARGET
from fedsim.report.computed.late import check_late_share
from fedsim.report.computed.measures import COSTS
from fedsim.studies.definition import sections
from fedsim.studies.definition.base_merge import on_base
from fedsim.studies.definition.claims import read_claims, with_fitting_claims
from fedsim.studies.definition.limitations import read_limitations
from fedsim.studies.definition.sections import LIMITS, as_mapping
from fedsim.studies.definition.study import Study
from fedsim.studies.definition.values import plain
from fedsim.studies.definition.variants import with_variants

FIRST_TUNING_SEED = 100


def default_tuning_seed(final_seeds: Iterable[int]) -> int:
    """Return the first seed from ``FIRST_TUNING_SEED`` on that is no final seed. Further final seeds rarely move it."""
    taken = set(final_seeds)
    return next(seed for seed in itertools.count(FIRST_TUNING_SEED) if seed not in taken)


def read_study(content: Any, changes: Mapping[str, Any]) -> Study:
    """Return the study that a mapping describes.

    Args:
        content: the mapping, with the content of a base's file in place of its path.
        changes: values that replace shared settings, the budget, ``target``, ``scenarios``, ``vary``, the values of
            the varied setting, a key of ``tuning``, or with ``seed`` the final seeds.

    Raises:
        ConfigError: naming the wrong key.
    """
    content = as_mapping("study", plain(content))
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
    content = with_variants(on_base(content))
    extends_as_base = "tuning" not in written and not any(key.startswith("tuning.extend") for key in changes)
    _replace_sections(content, changes)
    tuning = sections.read_tuning(content.get("tuning"), changes)
    states_criterion = "by" in tuning or tuning.get("metric") is not None
    if not states_criterion:  # an added method must not be tuned better than those of a chosen.yaml
        tuning |= content.get("criterion", {})
    vary = sections.read_vary(content.get("vary"), changes)
    keeps_target = "target" not in changes
    _replace_seeds_and_target(content, changes)
    limits = {key: value for key in LIMITS if (value := changes.pop(key, None)) is not None}
    methods = list(sections.read_methods(content.get("methods"), required=True).values())
    seeds = sections.read_seeds("seeds", content.get("seeds", [0, 1, 2]))
    scenarios = {
        label: sections.read_scenario(label, each, vary, keeps_budget=not limits, keeps_target=keeps_target)
        for label, each in as_mapping("scenarios", content.get("scenarios")).items()
    }
    budget = limits or content.get("budget")
    sections.check_varied_budget(budget, vary)
    layers = [*content["layers"], sections.flat_settings("command line", changes)]
    study = Study(
        settings=merged(*layers),
        layers=layers,
        method_layers=content.get("method_layers", {}),
        variant_layers=content["variant_layers"],
        tuned_base=content.get("tuned_base"),
        replaced_methods=content.get("replaced_methods", ()),
        has_own_base=has_own_base,
        varied_by_base=content.get("varied_by_base", {}),
        inherited_labels=list(content.get("inherited_labels", ())),
        budget=sections.read_shared_budget(budget, vary, scenarios),
        methods=methods,
        seeds=seeds,
        **_tuning_fields(tuning, seeds),
        targets=sections.read_targets(content.get("target")),
        metric=_metric(content.get("metric")),
        better=None if content.get("better") is None else check_choice("better", content["better"], DIRECTIONS),
        figure=sections.read_figure(content.get("figure")),
        scenarios=scenarios,
        vary=vary,
        chosen=content["chosen"],
        **_ranking_fields(content),
        title=sections.read_title(content.get("title")),
        claims=read_claims(content.get("claims")),
        limitations=read_limitations(content.get("limitations")),
        extend=sections.read_extend(tuning.get("extend", 0), () if extends_as_base else methods),
        baseline=sections.read_baseline(content.get("baseline"), methods),
    )
    if not states_criterion:
        study = replace(study, by=_unstated_criterion(study))
    _check_size(study)
    _check_tuning(study)
    if "tuned" in content and not study.chosen:
        return replace(study, chosen=content["tuned"].for_cases_of(study))
    return study


def _tuning_fields(tuning: Mapping[str, Any], seeds: Sequence[int]) -> dict[str, Any]:
    """Return the fields of a study that follow from its key ``tuning`` and its final seeds."""
    return {
        "tuning_seeds": sections.read_seeds("tuning.seeds", tuning.get("seeds", [default_tuning_seed(seeds)])),
        "has_default_seed": "seeds" not in tuning,
        "by": check_choice("tuning.by", tuning.get("by", "final"), CRITERIA),
        "has_default_tuning": "by" not in tuning and tuning.get("metric") is None,
        "tuning_metric": _metric(tuning.get("metric")),
        "prune": check_bool("tuning.prune", tuning.get("prune", False)),
    }


def _unstated_criterion(study: Study) -> str:
    """Return the ``tuning.by`` of a study that states none: that of its ``chosen.yaml``, or else as it is ranked."""
    by = study.by
    if study.has_default_tuning:
        by = "late" if study.rank_by == "late" else "speed"
    return "late" if study.lacks_target_for(by) else by


def _ranking_fields(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a study that say how its runs are ranked."""
    fields: dict[str, Any] = {"in_a_row": check_int("in_a_row", content.get("in_a_row", 1), minimum=1)}
    if content.get("rank_by"):
        fields["rank_by"] = check_choice("rank_by", content["rank_by"], (*COSTS, "late"))
    if content.get("late_share") is not None:
        fields["late_share"] = check_late_share(content["late_share"])
    return fields


def _metric(value: Any) -> str | None:
    return None if value is None else str(value)


def _replace_sections(content: dict[str, Any], changes: dict[str, Any]) -> None:
    """Apply the changes that remove or replace a key of the study as a whole. They are removed from ``changes``."""
    whole = ("scenarios", "vary", "in_a_row", "rank_by", "late_share", "title", "claims", "limitations")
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


def _check_size(study: Study) -> None:
    tuned = sum(len(each.points) for each in study.methods)
    count = max(1, len(study.scenarios)) * prod(map(len, study.vary.values()))
    if tuned > MAX_MEMBERS:
        raise ConfigError(
            f"methods: their grids have {tuned:,} combinations together, but at most {MAX_MEMBERS:,} are allowed; "
            "give fewer values"
        )
    if count * tuned > MAX_MEMBERS:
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
    if study.by in NEED_TARGET and study.tuning_metric is not None:
        raise ConfigError(
            f"tuning.metric={study.tuning_metric}: by={study.by} needs the metric of the target; leave it out"
        )
    if study.lacks_target_for(study.by):
        raise ConfigError(f"tuning.by={study.by}: needs a target, such as target: 0.7")
