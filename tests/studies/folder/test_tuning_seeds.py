"""A folder keeps its tuning seed when final seeds are added."""

from pathlib import Path

from support.written_runs import write_run

import fedsim
from fedsim.runs.grouping.study_record import StudyRecord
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


def test_an_added_seed_repeats_no_tuning(tmp_path):
    def tuned(*overrides):
        result = fedsim.compare(STUDY | {"seeds": [123]}, "hydra/launcher=basic", *overrides, out=tmp_path)
        return result, {run.seed for run in fedsim.load(tmp_path / "tuning")}

    tuned()
    (write_run(tmp_path / "tuning" / "earlier", seed=900) / MARKER).touch()
    result, seeds = tuned("seed=123,2024")
    assert seeds - {900} == {124}
    assert "Tuned with seed 124." in Path(tmp_path, "tuning.md").read_text()
    assert result.study.claims[0].changed == ["seeds"]


def test_the_stated_study_follows_the_seed_of_the_folder_and_an_untuned_one_needs_none(tmp_path):
    StudyRecord(default_seed=124).write(tmp_path)
    study, _ = with_seed_of(tmp_path, read_study(STUDY, {"clients": 5}))
    assert study.stated.tuning_seeds == [124]
    assert seeds_in(tmp_path, methods={"M": {}, "Other": {}}, seeds=[124]) == ([125], [])
