"""The page of experiments/which has the numbers of its studies, and these tune all methods equally."""

from __future__ import annotations

import re
import sys
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest
import torch
import yaml
from scipy import stats
from support import ROOT

import fedsim
from fedsim.problems.convex import LeastSquares
from fedsim.report.computed.choice import values_text
from fedsim.strategies.rerce import RERCE
from fedsim.studies.definition.base_files import with_bases
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.file import Study, read_study
from fedsim.studies.planning.plan import Plan

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.which.__main__ import FOLDER, PAGE, write
from experiments.which.admm import ADMM
from experiments.which.measures import MEASURES
from experiments.which.tables import summary

REPORTED = [name for name in MEASURES if (FOLDER / f"{name}.csv").exists()]


def study_of(name: str) -> Study:
    path = FOLDER / f"{name}.yaml"
    content, _ = with_bases(yaml.safe_load(path.read_text()), (path,))
    return read_study(content, {})


def test_the_page_has_the_tables_of_the_stored_numbers() -> None:
    text = PAGE.read_text("utf-8")
    shown = dict(re.findall(r"<!-- (\w+)\.csv -->\n\n((?:\|.*\n)+)", text))
    assert shown
    assert shown == {name: summary(pd.read_csv(FOLDER / f"{name}.csv"), MEASURES[name]) for name in REPORTED}


def test_every_study_has_its_command() -> None:
    commands = re.findall(r"^    python -m experiments\.which (\w+)", (FOLDER / "README.md").read_text(), re.M)
    assert set(commands) == set(MEASURES) == {path.stem for path in FOLDER.glob("*.yaml")}


@pytest.mark.parametrize("name", REPORTED)
def test_all_seeds_have_run_the_best_settings_of_equal_grids(name: str) -> None:
    study, final, tried = study_of(name), *(pd.read_csv(FOLDER / f"{name}{end}.csv") for end in ("", "_tuning"))
    methods = [each for _, alone in cases_of(study) for each in alone.methods]
    names = final.method + ", " + final.scenario if "scenario" in final else final.method
    assert final.groupby(names).seed.agg(list).to_dict() == {each.name: study.seeds for each in methods}
    tuned = [each for each in methods if each.grid]
    assert len({len(each.points) for each in tuned}) == 1
    for method in tuned:
        rows = tried[tried.method == method.name].fillna({"remark": ""})
        assert list(rows.settings[~rows.remark.str.contains("added")]) == list(map(values_text, method.points))
        (chosen,) = set(final.chosen[names == method.name])
        assert list(rows.settings[rows.remark.str.contains("chosen")]) == [chosen]
        points = {
            text: {key: float(value) for key, value in re.findall(r"(\S+)=(\S+)", text) if value != "null"}
            for text in rows.settings
        }
        for key, value in points[chosen].items():
            values = [each[key] for each in points.values() if key in each]
            is_the_authors = (key, value) == ("strategy.rho", 1.4e-6)  # practically 0, which is no edge
            assert is_the_authors or min(values) < value < max(values)


def test_a_table_pairs_seeds_and_counts_a_miss_as_the_budget() -> None:
    rows = [("a", 0, 80, 10, False), ("a", 1, 70, 20, False), ("a", 2, 60, 40, False), ("a", 3, 70, 10, False)]
    rows += [("b", 3, 72, 160, True), ("b", 2, 63, 40, False), ("b", 1, 71, 10, False), ("b", 0, 82, 40, False)]
    frame = pd.DataFrame(rows, columns=["method", "seed", *(each.name for each in MEASURES["skewed"]), "missed"])
    # Differences 2, 1, 3, 2 with t = 3.182; ratios 4, 1/2, 1, 16, whose product is 2 ** 5.
    higher, slower = (stats.ttest_1samp(each, 0).pvalue for each in ([2, 1, 3, 2], [2, -1, 0, 4]))
    assert summary(frame, MEASURES["skewed"]).splitlines()[-1] == (
        f"| b | **72.0 ± 12.4** | +2.0 ± 1.3 | 4 of 4 | {higher:.3f} "
        f"| *> 40.0 (3/4)* | > {2**1.25:.2f} | 1 of 4 | {slower:.2f} |"
    )


def test_a_table_compares_within_scenarios() -> None:
    rows = [
        (case, method, 0, value)
        for case, values in (("y", (80, 70)), ("x", (50, 55)))
        for method, value in zip("ab", values, strict=True)
    ]
    frame = pd.DataFrame(rows, columns=["scenario", "method", "seed", "accuracy [%]"])
    assert summary(frame, MEASURES["participation"]).splitlines()[2:] == [
        "| y | a | 80.0 |  |  |  |",
        "|  | b | 70.0 | -10.0 | 0 of 1 | - |",
        "| x | a | 50.0 |  |  |  |",
        "|  | b | 55.0 | +5.0 | 1 of 1 | - |",
    ]


def test_without_noise_and_sampling_admm_is_rerce() -> None:
    def model(method: type[RERCE], cohort: int) -> torch.Tensor:
        strategy = method(rho=0.5, solver="exact")
        return fedsim.simulate(
            strategy, problem=LeastSquares(), clients=6, cohort=cohort, stop=fedsim.Stop(rounds=8)
        ).model["x"]

    torch.testing.assert_close(model(ADMM, 6), model(RERCE, 6))
    assert not torch.allclose(model(ADMM, 3), model(RERCE, 3))


@pytest.mark.parametrize("name", MEASURES)
def test_a_study_is_valid(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)  # for the paths of tables
    study = study_of(name)
    settings = {key: "embedded" if key == "data" else value for key, value in study.settings.items()}
    methods = [replace(each, settings={**each.settings, **each.points[0]}, grid={}) for each in study.methods]
    plan = Plan(replace(study, settings=settings, methods=methods), [], trust=name in ("noise", "rare"), rerun=False)
    assert not plan.warnings


def test_a_study_replaces_its_table(tmp_path: Path) -> None:
    study = {
        "settings": {"data": "digits", "model": "logistic", "clients": 4, "cohort": 4, "compute": "constant"},
        "budget": {"rounds": 10},
        "seeds": [0],
        "target": 0.5,
        "methods": {"slow": {"local.lr": 1e-6}, "fast": {"grid": {"local.lr": [1e-6, 0.1]}}},
    }
    result = fedsim.compare(study, out=tmp_path / "runs", jobs=1)
    page = tmp_path / "page.md"
    page.write_text("<!-- skewed.csv -->\n\n| old |\n\n<!-- end -->\n<!-- alike.csv -->\n\n| other |\n\n<!-- end -->\n")
    write("skewed", result, tmp_path, page)
    slow, fast = (runs[0].metrics for runs in result.groups.values())
    low, high = (100 * each.accuracy.iloc[-2:].mean() for each in (slow, fast))
    rounds = fast["round"][fast.val_accuracy >= 0.5].min()
    assert page.read_text("utf-8").splitlines()[4:] == [
        f"| slow | {low:.1f} |  |  |  | > 10.0 (0/1) |  |  |  |",
        f"| fast | {high:.1f} | {high - low:+.1f} | 1 of 1 | - | {rounds:.2f} | < {rounds / 10:.2f} | 1 of 1 | - |",
        *("", "<!-- end -->", "<!-- alike.csv -->", "", "| other |", "", "<!-- end -->"),
    ]
    assert list(pd.read_csv(tmp_path / "skewed_tuning.csv").remark) == ["misses the target", "chosen"]
