"""A folder keeps its tuning seed when final seeds are added."""

import json
from pathlib import Path

import pytest
from support.written_runs import made_up_run, write_run

import fedsim
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord
from fedsim.runs.loading import MARKER
from fedsim.studies.definition.file import read_study
from fedsim.studies.folder.tuning_seeds import with_seed_of

STUDY = {
    "settings": {"problem": "quadratic", "clients": 4, "cohort": 2},
    "budget": {"rounds": 2},
    "methods": {"M": {"grid": {"local.lr": [0.01, 0.1]}}, "Other": {}},
    "claims": [{"text": "M wins", "method": "M", "against": ["Other"], "by": "late"}],
}


def seeds_in(folder, **changes):
    study, lines = with_seed_of(folder, read_study(STUDY | changes, {}))
    return study.tuning_seeds, lines


def test_only_a_default_is_replaced_by_the_seed_of_the_folder(tmp_path):
    assert seeds_in(tmp_path, seeds=[42, 123]) == ([124], [])
    StudyRecord(default_seed=124).write(tmp_path)
    assert seeds_in(tmp_path, seeds=[42, 123, 2024]) == seeds_in(tmp_path, seeds=[42]) == ([124], [])
    assert seeds_in(tmp_path, tuning={"seeds": [7, 8]}) == ([7, 8], [])


def test_a_final_seed_is_never_a_tuning_seed(tmp_path):
    StudyRecord(default_seed=100).write(tmp_path)
    seeds, (line,) = seeds_in(tmp_path, seeds=[0, 100, 200])
    assert seeds == [201]
    assert "tuned again, with seed 201, because their tuning seed 100 is now a final seed" in line


@pytest.mark.parametrize(
    ("tried", "final", "expected"),
    [([124], [123, 2024], 124), ([100, 501], [0, 1], 100), ([100, 501], [500, 600], 501), ([7], [0], 100)],
)
def test_a_folder_without_a_record_has_the_seed_of_its_runs(tried, final, expected, tmp_path):
    for seed in tried:
        write_run(tmp_path / "tuning" / str(seed), seed=seed)
    assert seeds_in(tmp_path, seeds=final) == ([expected], [])


def test_an_added_seed_repeats_no_tuning(tmp_path):
    def tuned(*overrides):
        result = fedsim.compare(STUDY | {"seeds": [123]}, "hydra/launcher=basic", *overrides, out=tmp_path)
        return result, {run.seed for run in fedsim.load(tmp_path / "tuning")}

    tuned()
    (write_run(tmp_path / "tuning" / "earlier", seed=900) / MARKER).touch()
    record = json.loads((tmp_path / STUDY_RECORD).read_text())
    assert record.pop("default_seed") == 124
    (tmp_path / STUDY_RECORD).write_text(json.dumps(record))  # as 0.8.0 wrote it
    result, seeds = tuned("seed=123,2024")
    assert seeds - {900} == {124}
    assert "Tuned with seed 124." in Path(tmp_path, "tuning.md").read_text()
    assert result.study.claims[0].changed == ["seeds"]


def test_the_stated_study_follows_the_seed_of_the_folder_and_an_untuned_one_needs_none(tmp_path):
    StudyRecord(default_seed=124).write(tmp_path)
    study, _ = with_seed_of(tmp_path, read_study(STUDY, {"clients": 5}))
    assert study.stated.tuning_seeds == [124]
    assert seeds_in(tmp_path, methods={"M": {}, "Other": {}}, seeds=[124]) == ([125], [])


def test_an_older_folder_prefers_the_seed_of_its_reported_runs(tmp_path, monkeypatch):
    for seed in (100, 301, 501):
        write_run(tmp_path / "tuning" / str(seed), seed=seed)
    assert seeds_in(tmp_path, seeds=[700]) == ([501], [])
    reported = [Case(groups={"M": [made_up_run(seed=300, loss=[1])]})]
    monkeypatch.setattr("fedsim.studies.folder.tuning_seeds.listed_cases", lambda *_, **__: reported)
    assert seeds_in(tmp_path, seeds=[0]) == ([301], [])
