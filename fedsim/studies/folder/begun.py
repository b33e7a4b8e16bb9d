"""Lets a folder go on with its runs after an included study has gained a setting that their release lacked."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fedsim.configuration.inheritance import merged
from fedsim.flower.newer_settings import ADDED
from fedsim.runs import load_all
from fedsim.studies.definition.study import Study
from fedsim.studies.definition.values import value_text
from fedsim.studies.folder.result import FINAL, TUNING


def as_begun(study: Study, folder: Path, is_included: bool) -> tuple[Study, list[str]]:
    """Return a study whose methods keep the older values that all their runs in ``folder`` have, and a line for each.

    This only concerns what an included file gives a method, also as a ``base``. What the user writes always applies.
    """
    if study.has_own_base:
        return study, []
    stages = [folder / each for each in (TUNING, FINAL) if (folder / each).is_dir()]
    methods, lines = [], []
    for method in study.methods:
        *of_bases, own = (method.settings, {}) if is_included else study.method_layers.get(method.label, ({}, {}))
        included = merged(*of_bases)
        older = {key: ADDED[key].older for key in method.settings if key in ADDED and key in included.keys() - own}
        runs = load_all(stages, lambda _: None, unfinished=True) if older else []
        runs = [run for run in runs if run.setting("strategy") == method.settings.get("strategy")]
        kept = {
            key: value
            for key, value in older.items()
            if runs and all(run.setting(key) in (None, value) for run in runs)
        }
        methods.append(replace(method, settings={**method.settings, **kept}))
        if new := " and ".join(f"{key}={value_text(method.settings[key])}" for key in kept):
            lines.append(f"{method.label}: keeps the settings of its earlier runs, without the study's newer {new}")
    return replace(study, methods=methods), lines
