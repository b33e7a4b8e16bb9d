"""The default of ``tuning.by``: in a new folder, in one of an earlier release, and on a tuned base."""

import json
from pathlib import Path

import pytest

import fedsim
from fedsim import ConfigError
from fedsim.report import make_report
from fedsim.runs.grouping.study_record import STUDY_RECORD
from fedsim.studies.definition.file import read_study
from fedsim.studies.folder.result import StudyResult
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.one_run.members import MemberRunner

# Local steps bias FedAvg, so the larger rate is faster, but ends further from the solution.
EXACT, FAST = {"local.lr": 0.05}, {"local.lr": 0.15}
GRID = {"grid": {"local.lr": [0.05, 0.15]}}
STUDY = {
    "settings": {"problem": "quadratic", "clients": 4, "cohort": 4, "local.steps": 3, "eval_every": 2},
    "budget": {"rounds": 40},
    "target": 0.2,
    "seeds": [0],
    "methods": {"FedAvg": GRID},
}
ADDED = {"methods": {"Ours": {"strategy.server_lr": 1.1, **GRID}}}


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """The folders of all runs that are trained. Hydra's launchers and the figures take longer than these runs."""
    folders = []

    def run_here(_, runs, folder, columns):
        for run in (each for each in runs if not (folder / each.name / "manifest.json").exists()):
            folders.append(folder / run.name)
            MemberRunner(verbose=False).run(run.config, run.choices, folder / run.name, None)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Launch, "__call__", run_here)
    monkeypatch.setattr("fedsim.report.base.BaseReport.write", lambda *_, **__: None)
    monkeypatch.setattr("fedsim.studies.folder.result.write_figures", lambda *_: None)
    return folders


def of_earlier_release(out, default_by="final") -> StudyResult:
    result = fedsim.compare(STUDY, "tuning.by=final", out=out)
    record = json.loads(Path(out, STUDY_RECORD).read_text())
    del record["stated_by"], record["format"]
    Path(out, STUDY_RECORD).write_text(json.dumps(record | {"default_by": default_by}))
    return result


def about_tuning(lines):
    return [line for line in lines if "tuning.by" in line]


@pytest.mark.usefixtures("trained")
@pytest.mark.parametrize(
    ("words", "by", "chosen"),
    [([], "speed", FAST), (["rank_by=late"], "late", EXACT), (["~target"], "late", EXACT),
     (["tuning.by=final"], "final", EXACT), (["tuning.metric=distance"], "final", EXACT)],
)  # fmt: skip
def test_a_new_folder_is_tuned_for_what_is_ranked_unless_the_study_states_otherwise(words, by, chosen):
    result = fedsim.compare(STUDY, *words, out="out")
    assert (result.choices["FedAvg"].criterion.by, result.chosen["FedAvg"]) == (by, chosen)
    assert not about_tuning([*result.report.verdict, *result.report.warnings])


@pytest.mark.parametrize("default_by", ["final", ""])
def test_an_old_folder_trains_nothing_and_its_verdict_has_the_remedy(default_by, trained):
    of_earlier_release("out", default_by)
    trained.clear()
    result = fedsim.compare(STUDY, out="out")
    assert (result.chosen["FedAvg"], trained) == (EXACT, [])
    (line,) = about_tuning(result.report.verdict)
    assert "settings of FedAvg; run the study with tuning.by=speed" in line
    assert about_tuning(make_report("out", warn=print).verdict) == [line]
    assert "# overrides: tuning.by=final\n" in Path("out/study.yaml").read_text()

    result = fedsim.compare(STUDY, "tuning.by=speed", out="out")
    assert (result.chosen["FedAvg"], [each.parent.name for each in trained]) == (FAST, ["final"])
    assert not about_tuning(make_report("out", warn=print).verdict)


@pytest.mark.usefixtures("trained")
def test_an_old_folder_in_which_speed_agrees_gets_no_caveat():
    of_earlier_release("out")
    report = fedsim.compare(STUDY, "target=1e-9", out="out").report
    assert not about_tuning([*report.verdict, *report.warnings])


@pytest.mark.usefixtures("trained")
def test_an_added_method_is_tuned_as_its_baselines_were_until_the_base_is_corrected():
    of_earlier_release("paper")
    fedsim.compare({"base": "paper/chosen.yaml"}, out="ablation")
    for base in ("paper", "ablation"):
        study = {"base": f"{base}/chosen.yaml", **ADDED}
        result = fedsim.compare(study, out=f"on_{base}")
        assert result.chosen["Ours"] == EXACT
        assert "new grids are tuned with tuning.by=final" in about_tuning(result.report.warnings)[0]
        assert "run the base and then this study" in about_tuning(result.report.verdict)[0]
        assert {each.action for each in fedsim.compare(study, out=f"on_{base}", dry_run=True).runs.values()} == {
            "reuse"
        }

    fedsim.compare(STUDY, "tuning.by=speed", out="paper")
    result = fedsim.compare({"base": "paper/chosen.yaml", **ADDED}, out="revision")
    assert (result.chosen["Ours"], about_tuning(result.report.warnings)) == (FAST, [])
    report = fedsim.compare({"base": "paper/chosen.yaml", **ADDED}, out="on_paper").report
    assert "to tune all methods alike, add tuning.by=speed" in about_tuning(report.warnings)[0]


@pytest.mark.usefixtures("trained")
def test_a_dry_run_names_the_criterion_of_the_base(capsys):
    fedsim.compare(STUDY, "tuning.by=final", out="paper")
    fedsim.compare({"base": "paper/chosen.yaml", **ADDED}, out="revision", dry_run=True)
    assert "new grids are tuned with tuning.by=final" in " ".join(capsys.readouterr().err.split())


@pytest.mark.usefixtures("trained")
def test_a_folder_that_loses_its_target_keeps_speed_for_its_return():
    by = [fedsim.compare(STUDY, *words, out="out").study.by for words in ([], ["~target"], [])]
    assert by == ["speed", "late", "speed"]


def test_grids_that_are_too_large_only_together_are_rejected():
    grid = {"grid": {"local.lr": list(range(1, 101)), "local.steps": list(range(1, 51))}}
    content = {"budget": {"rounds": 1}, "methods": {"A": grid, "B": grid}}
    assert len(read_study(content, {}).methods) == 2
    with pytest.raises(ConfigError, match="methods: their grids have 15,000 combinations together"):
        read_study(content | {"methods": {"A": grid, "B": grid, "C": {"like": "A"}}}, {})


@pytest.mark.usefixtures("trained")
def test_a_grid_of_one_value_leaves_the_conditions_of_a_claim_as_earlier_releases_recorded_them():
    methods = {"A": {"grid": {"local.lr": [0.05]}}, "B": {"local.lr": 0.15}}
    study = STUDY | {"methods": methods, "claims": [{"text": "B wins", "method": "B", "against": "A", "by": "time"}]}
    fedsim.compare(study, out="out")
    (conditions,) = json.loads(Path("out", STUDY_RECORD).read_text())["claims"].values()
    assert "final" in conditions["tuning"]
