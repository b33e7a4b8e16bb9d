"""Keeps the first plan of a study, and marks claims and targets that were edited after it had final results."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from fedsim.runs import load_all
from fedsim.runs.grouping.cases import AFTER_BASE, CLAIM_COSTS, Case, Claim
from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.claims import changed_conditions, claim_conditions
from fedsim.studies.definition.study import Study
from fedsim.studies.folder.result import FINAL

EDITED = "claims edited after the results"


def first_plan(study: Study, folder: Path, rerun: bool) -> StudyRecord:
    """Return the folder's record, with the targets and claims from before any of the study's seeds had a result."""
    record = StudyRecord() if rerun else StudyRecord.read(folder)
    results = load_all([folder / FINAL], lambda _: None) if (folder / FINAL).is_dir() and not rerun else []
    targets = _targets([case for case, _ in cases_of(study)])
    if record.targets and any(run.seed in study.seeds for run in results):
        return record._replace(targets=targets | dict(record.targets))
    claims = {_key(each): _conditions(each, study.stated or study) for each in study.claims}
    return record._replace(targets=targets, claims=claims)


def with_marks(study: Study, first: StudyRecord) -> tuple[Study, list[str]]:
    """Return a study whose claims name what differs from the ``first`` plan, and a line if targets were edited."""
    targets = _targets([case for case, _ in cases_of(study)])
    edited = {label: text for label, text in targets.items() if text not in (first.targets[label], "none")}
    # Without one of the claims, the others would have a weaker correction.
    has_lost_claims = len(study.claims) < len(first.claims) and not study.warnings
    claims = []
    for claim in study.claims:
        old, new = first.claims.get(_key(claim)), _conditions(claim, study)
        changed = changed_conditions(claim, study, old, new) if old else []
        if not old and claim.by in CLAIM_COSTS and edited.keys() & (claim.scenarios or edited):
            changed.append("target")
        if old is None or has_lost_claims:
            changed.append(EDITED)
        claims.append(replace(claim, changed=list(dict.fromkeys([*claim.changed, *changed]))))
    changes = []
    for label, text in edited.items():
        change = f"from {first.targets[label]} to {text}"
        if label:
            change = f"in {label} {change}"
        changes.append(change)
    line = f"the target was changed after results existed ({'; '.join(changes)}); confirm the result with new seeds"
    return replace(study, claims=claims), [line] if edited else []


def with_known_results(study: Study, known: Collection[tuple[str, str]]) -> Study:
    """Mark the claims about the methods, by label and scenario, that have results from a base."""
    if study.tuned_base and study.stated and not study.stated.tuned_base:
        return study  # the base itself has stated the claims, and marked them if that was too late
    claims = []
    for claim in study.claims:
        labels = {label for label, scenario in known if scenario in claim.scenarios or not claim.scenarios}
        changed = list(claim.changed)
        if labels & {claim.method, *claim.against} and AFTER_BASE not in changed:
            changed.append(AFTER_BASE)
        claims.append(replace(claim, changed=changed))
    return replace(study, claims=claims)


def _targets(cases: Sequence[Case]) -> dict[str, str]:
    """Return the target that decides the verdict of each scenario."""
    texts = dict.fromkeys((each.scenario for each in cases), "none")
    for each in (each for each in cases if each.targets):
        texts[each.scenario] = f"{each.targets[0]:g}"
        if each.in_a_row != 1:
            texts[each.scenario] += f" ({each.in_a_row} in a row)"
    return texts


def _key(claim: Claim) -> str:
    return json.dumps([claim.text, claim.method, sorted(claim.against), claim.by, sorted(claim.scenarios)])


def _conditions(claim: Claim, study: Study) -> dict[str, str]:
    return {key: json.dumps(each, sort_keys=True, default=vars) for key, each in claim_conditions(claim, study).items()}
