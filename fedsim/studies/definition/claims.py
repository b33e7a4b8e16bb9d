"""Reads the claims of a study, and checks that they fit its methods and scenarios."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedsim.configuration.choices import EXECUTION
from fedsim.core.checks import check_choice, reject_truth_value, suggest
from fedsim.core.errors import ConfigError
from fedsim.runs.grouping.cases import CLAIM_COSTS, CLAIM_MEASURES, LATE_SHARE, Claim
from fedsim.studies.definition.study import CLAIM_KEYS, Study

REQUIRED = ("text", "method", "against", "by")

FORM = "{text: Mine is faster, method: Mine, against: [FedAvg], by: time}"


def read_claims(value: Any) -> list[Claim]:
    """Return the claims under the key ``claims``, which is a list of mappings, one mapping or None.

    Raises:
        ConfigError: naming the claim and its wrong key.
    """
    entries = value if isinstance(value, list) else [] if value is None else [value]
    return [_claim(f"claim {number}", each) for number, each in enumerate(entries, 1)]


def with_fitting_claims(study: Study, stated: Study) -> Study:
    """Return a study whose claims are checked, and name what differs from the study for which they were ``stated``.

    A claim that only the differences make impossible is left out, with a warning.

    Raises:
        ConfigError: naming the claim and its wrong key.
    """
    if study.has_default_seed and stated.has_default_seed:  # other final seeds are named as such
        stated = replace(stated, tuning_seeds=study.tuning_seeds)
    claims, warnings = [], []
    for number, claim in enumerate(study.claims, 1):
        if (misfit := _misfit(claim, study)) is None:
            old, new = claim_conditions(claim, stated), claim_conditions(claim, study)
            changed = changed_conditions(claim, study, old, new)
            claims.append(replace(claim, changed=list(dict.fromkeys([*claim.changed, *changed]))))
        elif _misfit(claim, stated) is None:
            warnings.append(f"the claim '{claim.text}' is left out, because the study was changed: {misfit}")
        else:
            raise ConfigError(f"claim {number}: {misfit}")
    return replace(study, claims=claims, warnings=warnings, stated=stated)


def _claim(where: str, value: Any) -> Claim:
    if not isinstance(value, Mapping):
        raise ConfigError(f"{where}: {value}: must be a mapping, such as {FORM}")
    for key in value:
        if key not in CLAIM_KEYS:
            raise ConfigError(f"{where}: has the unknown key {key}, {suggest(str(key), CLAIM_KEYS)}")
    texts = {key: _texts(f"{where}: {key}", value.get(key)) for key in CLAIM_KEYS}
    for key in REQUIRED:
        if not texts[key]:
            raise ConfigError(f"{where}: needs {key}, as in {FORM}")
        if key != "against" and len(texts[key]) > 1:
            raise ConfigError(f"{where}: {key}={value[key]}: must be one value; write a claim for each")
    text, method, by = " ".join(texts["text"][0].split()), texts["method"][0], texts["by"][0]
    if method in texts["against"]:
        raise ConfigError(f"{where}: against={method}: is the claim's own method; name another one")
    by = check_choice(f"{where}: by", by, CLAIM_MEASURES)
    return Claim(text, method, texts["against"], by, texts["scenario"], texts["changed"])


def _texts(where: str, value: Any) -> list[str]:
    values = value if isinstance(value, list) else [] if value is None else [value]
    for each in values:
        reject_truth_value(where, each)
    if any(each is None or isinstance(each, Mapping | list) or not str(each).strip() for each in values):
        raise ConfigError(f"{where}={value}: must be text; put it in quotation marks if it has a colon")
    return list(dict.fromkeys(map(str, values)))


def _misfit(claim: Claim, study: Study) -> str | None:
    """Return why a study cannot test a claim; None if it can."""
    methods = {each.label: each for each in study.methods}
    for key, label in (("method", claim.method), *(("against", each) for each in claim.against)):
        if label not in methods:
            return f"{key}={label}: is no method of the study, {suggest(label, methods)}"
        if methods[label].epochs and claim.by in CLAIM_COSTS:
            return f"{key}={label}: is a reference line, which has no {claim.by}; take by: late or by: final"
    for label in claim.scenarios:
        if label not in study.scenarios:
            remedy = suggest(label, study.scenarios) if study.scenarios else "which has none; leave it out"
            return f"scenario={label}: is no scenario of the study, {remedy}"
    targets = [study.scenarios[label].targets for label in claim.scenarios or study.scenarios] or [None]
    if claim.by in CLAIM_COSTS and not all(study.targets if each is None else each for each in targets):
        return f"by={claim.by}: needs a target that is fixed before the runs, such as target: 0.7; or take by: late"
    return None


def claim_conditions(claim: Claim, study: Study) -> dict[str, Any]:
    """Return all that determines the outcome of a claim, by the name that a report gives to a change."""
    found = {key: each for key, each in study.settings.items() if key.partition(".")[0] not in EXECUTION}
    found |= {key: getattr(study, key) for key in ("budget", "seeds", "metric", "better", "vary")}
    if claim.by in CLAIM_COSTS:
        found |= {"target": study.targets[:1], "in_a_row": study.in_a_row}
    methods = [each for each in study.methods if each.label in (claim.method, *claim.against)]
    if any(each.grid for each in methods):
        found["tuning"] = study.tuning_seeds, study.by, study.tuning_metric, *study.search_options.items()
    is_tuned_late = study.by == "late" or (study.by == "speed" and study.lacks_target_for("time"))
    uses_late = claim.by == "late" or (is_tuned_late and any(len(each.points) > 1 for each in methods))
    if uses_late and study.late_share != LATE_SHARE:
        found["late_share"] = study.late_share
    found |= {f"method {each.label}": each for each in methods}
    found["chosen"] = [
        values[each.label] for values in study.chosen.values() for each in methods if each.label in values
    ]
    found["scenarios"] = {label: study.scenarios.get(label) for label in claim.scenarios or study.scenarios}
    return found


def changed_conditions(claim: Claim, study: Study, old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the names of the conditions that differ, without shared settings that each run of the claim replaces."""
    methods = [each for each in study.methods if each.label in (claim.method, *claim.against)]
    replaced = set.intersection(*(each.own_keys for each in methods)) | set(study.vary)
    if all(len(each.points) == 1 for each in methods):  # the tuning then chooses nothing
        replaced.add("tuning")
    if study.scenarios:
        labels = claim.scenarios or study.scenarios
        replaced |= set.intersection(*(set(study.scenarios[label].settings) for label in labels))
    return [key for key in {**new, **old} if old.get(key) != new.get(key) and key not in replaced]
