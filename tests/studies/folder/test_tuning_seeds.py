"""The default tuning seed follows from the study, and rarely changes when final seeds are added."""

from pathlib import Path

import pytest

import fedsim
from fedsim.studies.definition.file import read_study

STUDY = {
    "settings": {"problem": "quadratic", "clients": 4, "cohort": 2},
    "budget": {"rounds": 2},
    "methods": {"M": {"grid": {"local.lr": [0.01, 0.1]}}, "Other": {}},
    "claims": [{"text": "M wins", "method": "M", "against": ["Other"], "by": "late"}],
}


@pytest.mark.parametrize(("seeds", "expected"), [([0], 100), ([42, 123], 100), ([100, 101, 200], 102)])
def test_the_default_is_the_first_seed_from_100_on_that_is_no_final_seed(seeds, expected):
    assert read_study(STUDY | {"seeds": seeds}, {}).tuning_seeds == [expected]


def test_an_added_seed_repeats_no_tuning(tmp_path):
    for overrides in ([], ["seed=123,2024"]):
        result = fedsim.compare(STUDY | {"seeds": [123]}, "hydra/launcher=basic", *overrides, out=tmp_path)
    assert {run.seed for run in fedsim.load(tmp_path / "tuning")} == {100}
    assert "Tuned with seed 100." in Path(tmp_path, "tuning.md").read_text()
    assert result.study.claims[0].changed == ["seeds"]
