"""The default of ``tuning.by``: in a new folder, in a used one, and on a tuned base."""

from pathlib import Path

import pytest

import fedsim
from fedsim import ConfigError
from fedsim.studies.definition.file import read_study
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


def test_a_used_folder_chooses_what_a_new_one_does_from_its_stored_runs(trained):
    assert fedsim.compare(STUDY, "~target", out="out").chosen["FedAvg"] == EXACT
    trained.clear()
    assert fedsim.compare(STUDY, out="out").chosen["FedAvg"] == FAST
    assert [each.parent.name for each in trained] == ["final"]


@pytest.mark.usefixtures("trained")
def test_a_chosen_file_passes_its_criterion_on_without_its_folder():
    fedsim.compare(STUDY, "~target", out="paper")
    Path("paper/chosen.yaml").rename("tuned.yaml")
    fedsim.compare({"base": "tuned.yaml", "target": 0.2}, out="ablation")
    result = fedsim.compare({"base": "ablation/chosen.yaml", "tuning": {"seeds": [7]}, **ADDED}, out="out")
    assert (result.choices["Ours"].criterion.by, result.chosen["Ours"]) == ("late", EXACT)


@pytest.mark.parametrize(
    ("of_base", "own", "expected"),
    [
        ({"by": "mean"}, {}, ("mean", None)),
        ({"by": "mean"}, {"tuning": {"extend": 2}}, ("mean", None)),
        ({"by": "mean", "metric": "loss"}, {}, ("mean", "loss")),
        ({"by": "mean", "metric": "loss"}, {"tuning": {"by": "best"}}, ("best", None)),
        ({"by": "speed"}, {"tuning": {"metric": "loss"}}, ("final", "loss")),
        ({"by": "speed"}, {"target": None}, ("late", None)),
        (None, {}, ("speed", None)),
    ],
)
def test_a_study_takes_the_criterion_of_its_tuned_base_unless_it_states_one(of_base, own, expected):
    base = STUDY | {"methods": {"FedAvg": FAST}, "chosen": {}, "tuning": of_base}
    study = read_study({"base": base, **ADDED, **own}, {})
    assert (study.by, study.tuning_metric) == expected


@pytest.mark.parametrize(
    ("content", "words"),
    [({}, ["seed=range(100000000)"]), ({}, ["tuning.seeds=range(1,99999)"]), ({}, ["target=range(99999)"]),
     ({"seeds": range(10**12)}, []), ({"tuning": {"seeds": range(1, 10002)}}, [])],
)  # fmt: skip
def test_too_many_seeds_or_targets_are_rejected(content, words, tmp_path):
    with pytest.raises(ConfigError, match="has more than 10,000 values"):
        fedsim.compare(STUDY | content, *words, out=tmp_path, dry_run=True)


def test_grids_that_are_too_large_only_together_are_rejected():
    grid = {"grid": {"local.lr": list(range(1, 101)), "local.steps": list(range(1, 51))}}
    content = {"budget": {"rounds": 1}, "methods": {"A": grid, "B": grid}}
    assert len(read_study(content, {}).methods) == 2
    with pytest.raises(ConfigError, match="methods: their grids have 15,000 combinations together"):
        read_study(content | {"methods": {"A": grid, "B": grid, "C": {"like": "A"}}}, {})


@pytest.mark.usefixtures("trained")
def test_a_claim_on_grids_of_one_value_does_not_depend_on_the_tuning():
    methods = {"A": {"grid": {"local.lr": [0.05]}}, "B": {"local.lr": 0.15}}
    study = STUDY | {"methods": methods, "claims": [{"text": "B wins", "method": "B", "against": "A", "by": "time"}]}
    fedsim.compare(study, "tuning.by=final", out="out")
    assert not fedsim.compare(study, out="out").study.claims[0].changed
