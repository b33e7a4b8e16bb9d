"""The study files of the experiments are valid, and the front page has the rates that its tuning has chosen."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from support import ROOT

from fedsim.report.computed.choice import values_text
from fedsim.studies.definition.file import Study, read_study
from fedsim.studies.planning.plan import Plan

FILES = [*sorted(ROOT.glob("experiments/*/study.yaml")), ROOT / "experiments/methods/tuning.yaml"]


def study_in(path: Path) -> Study:
    return read_study(yaml.safe_load(path.read_text()), {})


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_a_study_is_valid_and_its_page_has_its_command(path: Path) -> None:
    study = study_in(path)
    # Two values of one setting are enough for the checks of tuning; all would take ten times as long.
    methods = [
        replace(each, grid={key: values[-1 if at else -2 :] for at, (key, values) in enumerate(each.grid.items())})
        for each in study.methods
    ]
    plan = Plan(replace(study, methods=methods), [], trust=False, rerun=False)
    assert len(plan.runs(methods[0], methods[0].points[0], study.seeds)) >= 3
    assert f"fedsim compare {path.relative_to(ROOT)}" in (path.parent / "README.md").read_text()


def test_the_front_page_has_the_chosen_rates_of_equal_grids() -> None:
    folder = ROOT / "experiments/methods"
    tuning, final = study_in(folder / "tuning.yaml"), study_in(folder / "study.yaml")
    assert (tuning.settings, tuning.budget, tuning.seeds) == (final.settings, final.budget, final.seeds)
    assert {len(each.points) for each in tuning.methods if not each.epochs} == {16}
    chosen = dict(re.findall(r"^\| (.+?) +\| +(.+?) \|.* chosen \|$", (folder / "tuning.md").read_text(), re.M))
    for tuned, method in zip(tuning.methods, final.methods, strict=True):
        (point,) = (each for each in tuned.points if values_text(each) == chosen[tuned.label])
        assert method == replace(tuned, settings={**tuned.settings, **point}, grid={})
        assert all(min(tuned.grid[key]) < value < max(tuned.grid[key]) for key, value in point.items())


def test_the_study_of_fixed_times_tunes_the_front_page_with_equal_grids() -> None:
    folder = ROOT / "experiments/methods"
    varied, final = study_in(folder / "startup.yaml"), study_in(folder / "study.yaml")
    assert (varied.settings, varied.targets, varied.seeds) == (final.settings, final.targets, final.seeds)
    assert not set(varied.tuning_seeds) & set(varied.seeds)
    assert {each.label: len(each.points) for each in varied.methods} == {"FedAvg": 9, "FedCompass": 9, "FedBuff": 9}
    rates = {each.label: each.settings for each in final.methods}
    for method in varied.methods:
        assert all(values[1] == rates[method.label][key] for key, values in method.grid.items())
    assert "fedsim compare experiments/methods/startup.yaml" in (folder / "README.md").read_text()
