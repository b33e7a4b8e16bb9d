"""Gives the final runs of a study its labels of settings, their values, and metrics."""

from __future__ import annotations

from collections.abc import Mapping

from fedsim.core.checks import suggest
from fedsim.runs.grouping.group_list import Groups, LabelledRun
from fedsim.runs.loading import Warn
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.study import Study


def with_labels(groups: Groups, study: Study, warn: Warn) -> Groups:
    """Return the runs with the study's labels, and warn of unknown keys. A strategy's metrics are not known earlier."""
    labels: Mapping[str, str] = study.figure.get("labels", {})
    if not labels:
        return groups
    varied, firsts = [key.lstrip("+") for key in study.vary], [runs[0] for runs in groups.values()]
    varied += [case.value for case, _ in cases_of(study) if case.setting]
    for key in labels:
        if key in varied or key in study.inherited_labels:
            continue
        if not any(run.has_metric(key) or run.setting(key) is not None for run in firsts):
            known = [*varied, *study.settings, *(firsts[0].summary.get("metrics") or ())]
            warn(f"figure.labels: {key}: has no effect, as no run has this setting or metric, {suggest(key, known)}")
    return {
        name: [LabelledRun(run.path, run.config, run.manifest, run.finished, labels=labels) for run in runs]
        for name, runs in groups.items()
    }
